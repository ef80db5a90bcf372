//! Notifications that carry a message. They use the same connection and channel as those for locks.

use std::{collections::HashMap, fmt, mem, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Receives what is published as `<address> <message>` on the channel of a [`Subscriber`](crate::Subscriber).
///
/// Messages are lost while the connection is closed, so the owner has to poll as well.
pub struct Mailbox<'a> {
    all: &'a Mutex<Mailboxes>,
    address: u64,
    inbox: Arc<Inbox>,
}

#[derive(Default)]
struct Inbox {
    messages: Mutex<Vec<String>>,
    arrived: Notify,
}

/// The mailboxes of one channel.
#[derive(Default)]
pub(crate) struct Mailboxes {
    inboxes: HashMap<u64, Arc<Inbox>>,
    next_address: u64,
}

impl Mailboxes {
    pub(crate) fn is_empty(&self) -> bool {
        self.inboxes.is_empty()
    }

    /// Discards the message if its mailbox no longer exists.
    pub(crate) fn deliver(&self, address: &str, message: &str) {
        if let Some(inbox) = address.parse().ok().and_then(|address: u64| self.inboxes.get(&address)) {
            inbox.messages.lock().push(message.to_owned());
            inbox.arrived.notify_one();
        }
    }
}

impl<'a> Mailbox<'a> {
    pub(crate) fn new(all: &'a Mutex<Mailboxes>) -> Self {
        let inbox: Arc<Inbox> = Arc::default();
        let mailboxes: &mut Mailboxes = &mut all.lock();
        let address = mailboxes.next_address;
        mailboxes.next_address += 1;
        mailboxes.inboxes.insert(address, Arc::clone(&inbox));
        Self { all, address, inbox }
    }

    /// Returns the number that messages for this mailbox start with.
    #[must_use]
    pub fn address(&self) -> u64 {
        self.address
    }

    /// Waits for at least one message, and returns all that have arrived.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. No message is lost.
    pub async fn receive(&self) -> Vec<String> {
        loop {
            let messages: Vec<String> = mem::take(&mut *self.inbox.messages.lock());
            if !messages.is_empty() {
                return messages;
            }
            self.inbox.arrived.notified().await;
        }
    }
}

impl Drop for Mailbox<'_> {
    fn drop(&mut self) {
        self.all.lock().inboxes.remove(&self.address);
    }
}

impl fmt::Debug for Mailbox<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mailbox").field("address", &self.address).finish_non_exhaustive()
    }
}
