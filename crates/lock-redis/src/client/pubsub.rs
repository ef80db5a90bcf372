//! Notices to a locker that a key is reserved for one of its waiters. All waiters share a connection for notices.

use std::{
    borrow::Cow,
    collections::HashMap,
    convert::Infallible,
    fmt, mem,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::StreamExt;
use lock_core::{
    Error, FencingToken, Result,
    backend::{BootInstant, OwnerId, ReleaseListener, SharedAttempt},
};
use parking_lot::Mutex;
use redis::aio::PubSub;
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc},
    time::{self, Instant},
};

use crate::{
    client::mailbox::{Mailbox, Mailboxes},
    config::Target,
    error,
};

/// Delivers release notifications to listeners. The connection is opened for the first waiter and closed with the
/// locker.
pub struct Subscriber {
    shared: Arc<SharedNotices>,
    connecting: SharedAttempt<Subscription>,
}

struct SharedNotices {
    target: Arc<Target>,
    request_timeout: Duration,
    /// The channel of this locker. A notice on it is `<lock>` if the waiter should try again, `<owner ID>:<token>
    /// <lock>` if a release has granted it the lock, or a message for a mailbox.
    inbox: String,
    subscription: Mutex<Option<Subscription>>,
    /// When the last connection was opened. Notices from before are lost.
    opened: Mutex<Option<BootInstant>>,
    /// When and why the last attempt to connect failed, if it did.
    failed: Mutex<Option<(Instant, Error)>>,
    heard: Mutex<HeardNotices>,
    mailboxes: Mutex<Mailboxes>,
}

#[derive(Default)]
struct HeardNotices {
    listeners: HashMap<String, Arc<Signal>>,
    /// Locks whose notice came before the waiter listened, because it was the waiter's turn at once. If the waiter is
    /// gone, the notice stays, until many newer ones have come.
    early: HashMap<String, Option<Grant>>,
    earlier: HashMap<String, Option<Grant>>,
}

/// The claim to which a release has granted a lock, and its token.
type Grant = (OwnerId, FencingToken);

/// Wakes the listener for one lock.
#[derive(Default)]
struct Signal {
    notified: Notify,
    /// The grant in the last notice. If it is overwritten, the waiter finds it by sending its acquire again.
    grant: Mutex<Option<Grant>>,
}

impl Signal {
    fn send(&self, grant: Option<Grant>) {
        *self.grant.lock() = grant;
        self.notified.notify_one();
    }
}

/// Parses `<owner ID>:<token>`.
fn parse_grant(text: &str) -> Option<Grant> {
    let (owner, token): (&str, &str) = text.split_once(':')?;
    Some((OwnerId::parse(owner)?, FencingToken::new(token.parse().ok()?)))
}

/// For so long, the error of a failed attempt to connect also answers the next callers.
const MOMENT: Duration = Duration::from_secs(1);

/// How many early notices are certainly kept. At most twice as many are.
const MOST_EARLY: usize = 512;

/// The waiters' side of the task that has the connection. This channel closes when the connection ends, and the task
/// ends when nobody has the channel any more.
type Subscription = mpsc::UnboundedSender<Infallible>;

/// Is notified when a lock is reserved for a waiter. Each lock has one listener at a time.
pub struct LockListener<'a> {
    notices: &'a Subscriber,
    lock: String,
    listening: Option<Listening>,
}

struct Listening {
    shared: Arc<SharedNotices>,
    subscription: Subscription,
    lock: String,
    told: Arc<Signal>,
}

impl HeardNotices {
    fn keep_early(&mut self, lock: &str, grant: Option<Grant>) {
        if self.early.len() == MOST_EARLY {
            self.earlier = mem::take(&mut self.early);
        }
        self.early.insert(lock.to_owned(), grant);
    }

    /// Returns the last notice of this lock, which is then forgotten.
    fn take_early(&mut self, lock: &str) -> Option<Option<Grant>> {
        self.early.remove(lock).or(self.earlier.remove(lock))
    }
}

impl Subscriber {
    /// Prepares to receive notifications from `target` on the channel `inbox`. The connection is opened later, in
    /// `runtime`.
    #[must_use]
    pub fn new(target: Arc<Target>, inbox: String, request_timeout: Duration, runtime: &Handle) -> Self {
        let (subscription, opened, failed, heard, mailboxes) = Default::default();
        let shared =
            SharedNotices { target, request_timeout, inbox, subscription, opened, failed, heard, mailboxes };
        Self { shared: Arc::new(shared), connecting: SharedAttempt::new(runtime.clone()) }
    }

    /// Returns whether the connection is open. Returns `None` if it hasn't been needed yet, or if it was closed and no
    /// attempt to reopen it has failed.
    #[must_use]
    pub fn is_connected(&self) -> Option<bool> {
        let connected = self.shared.present().is_some();
        (connected || self.shared.failed.lock().is_some()).then_some(connected)
    }

    /// Returns whether the connection has been open all the time since `then`.
    #[must_use]
    pub fn is_connected_since(&self, then: BootInstant) -> bool {
        self.shared.present().is_some() && self.shared.opened.lock().is_some_and(|opened| opened < then)
    }

    /// Creates a listener that is not listening yet.
    #[must_use]
    pub fn listener(&self, lock: String) -> LockListener<'_> {
        LockListener { notices: self, lock, listening: None }
    }

    /// Creates a mailbox with a new address, without connecting.
    #[must_use]
    pub fn mailbox(&self) -> Mailbox<'_> {
        Mailbox::new(&self.shared.mailboxes)
    }

    /// Opens the connection, unless it is already open.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, or if the user isn't allowed to subscribe.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect(&self) -> Result<()> {
        self.connected().await.map(drop)
    }

    async fn connected(&self) -> Result<Subscription> {
        if let Some(present) = self.shared.present() {
            return Ok(present);
        }
        let shared = Arc::clone(&self.shared);
        // Waiters without notices look often, and need not dial each time.
        if let Some((at, error)) = &*shared.failed.lock()
            && at.elapsed() < shared.request_timeout.min(MOMENT)
        {
            return Err(error.clone());
        }
        let connect = async move {
            let connected = Arc::clone(&shared).connect().await;
            *shared.failed.lock() = connected.as_ref().err().map(|error| (Instant::now(), error.clone()));
            connected
        };
        self.connecting.run(|| self.shared.present(), || connect).await
    }
}

impl SharedNotices {
    fn present(&self) -> Option<Subscription> {
        self.subscription.lock().clone().filter(|subscription| !subscription.is_closed())
    }

    async fn connect(self: Arc<Self>) -> Result<Subscription> {
        let server = self.target.server();
        let (since, mut left) = (Instant::now(), self.target.watch_leaving());
        let limit = self.target.dialing_time(self.request_timeout);
        let connection = time::timeout(limit, self.target.listen(&self.inbox))
            .await
            .map_err(|_| Error::no_response(limit).with_server(&server))?
            .map_err(|error| error::connect_error(error, &server))?;
        let (subscription, wanted) = mpsc::unbounded_channel();
        // This code runs in the locker's runtime, and so does the task that is spawned here. The task has only a weak
        // reference to `SharedNotices`: the task ends when the subscription in there is dropped, and must not keep
        // itself alive.
        let listening =
            listen(connection, wanted, Arc::downgrade(&self), self.request_timeout, self.inbox.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = listening => {}
                // The locks have moved on to another connection, perhaps to another server.
                Ok(_) = left.wait_for(|left| left.is_some_and(|left| left >= since)) => {}
            }
        });
        // The time first: whoever finds the new connection must not take it for as old as the one before.
        *self.opened.lock() = Some(BootInstant::now());
        *self.subscription.lock() = Some(subscription.clone());
        Ok(subscription)
    }

    fn tell(&self, lock: &str, grant: Option<Grant>) {
        let mut heard = self.heard.lock();
        let listener = heard.listeners.get(lock).cloned();
        if listener.is_none() && !lock.is_empty() {
            heard.keep_early(lock, grant);
        }
        drop(heard);
        listener.iter().for_each(|told| told.send(grant));
    }
}

impl ReleaseListener for LockListener<'_> {
    async fn listen(&mut self) -> Result<()> {
        if self.listening.as_ref().is_some_and(|old| !old.subscription.is_closed()) {
            return Ok(());
        }
        // A listener whose connection has ended would seem to hear notices for ever.
        self.listening = None;
        let (shared, subscription) = (Arc::clone(&self.notices.shared), self.notices.connected().await?);
        let told = {
            let mut heard = shared.heard.lock();
            let told = Arc::<Signal>::default();
            if let Some(grant) = heard.take_early(&self.lock) {
                told.send(grant);
            }
            heard.listeners.insert(self.lock.clone(), Arc::clone(&told));
            told
        };
        self.listening = Some(Listening { shared, subscription, lock: self.lock.clone(), told });
        Ok(())
    }

    fn has_listened_since(&self, sent: BootInstant) -> bool {
        self.notices.is_connected_since(sent)
    }

    async fn released(&mut self) {
        // A waiter on Redlock goes on once it listens at a majority. Later it may depend on one of the other servers.
        if self.listening.is_none() {
            let _ = self.listen().await;
        }
        match &mut self.listening {
            None => std::future::pending().await,
            Some(listening) => {
                tokio::select! {
                    () = listening.told.notified.notified() => {}
                    () = listening.subscription.closed() => {}
                }
            }
        }
    }

    fn take_grant(&mut self, owner: OwnerId) -> Option<FencingToken> {
        let mut grant = self.listening.as_ref()?.told.grant.lock();
        grant.take_if(|&mut (granted, _)| granted == owner).map(|(_, token)| token)
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        let mut heard = self.shared.heard.lock();
        if heard.listeners.get(&self.lock).is_some_and(|present| Arc::ptr_eq(present, &self.told)) {
            heard.listeners.remove(&self.lock);
        }
    }
}

impl fmt::Debug for Subscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notices").field("target", &self.shared.target).finish_non_exhaustive()
    }
}

impl fmt::Debug for LockListener<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockListener").field("lock", &self.lock).finish_non_exhaustive()
    }
}

/// Passes on what the server publishes to the listeners. Ends when the locker and all waiters are gone, or when the
/// connection breaks or falls silent; the end wakes all waiters.
async fn listen(
    connection: PubSub,
    mut wanted: mpsc::UnboundedReceiver<Infallible>,
    shared: Weak<SharedNotices>,
    patience: Duration,
    inbox: String,
) {
    let (mut sink, mut messages) = connection.split();
    let mut heard = Instant::now();
    loop {
        tokio::select! {
            _ = wanted.recv() => return,
            message = messages.next() => {
                let (Some(message), Some(shared)) = (message, shared.upgrade()) else { return };
                let payload: Cow<'_, str> = String::from_utf8_lossy(message.get_payload_bytes());
                // The name of a lock never contains a space.
                match payload.split_once(' ') {
                    Some((grant, lock)) if grant.contains(':') => shared.tell(lock, parse_grant(grant)),
                    Some((address, text)) => shared.mailboxes.lock().deliver(address, text),
                    None => shared.tell(&payload, None),
                }
                heard = Instant::now();
            }
            // If the connection died silently, all waiters would be left without a word. The same happens if the
            // connection leads to another server by now, which knows of no subscription.
            () = time::sleep_until(heard + 2 * patience) => {
                if is_awaited(&shared)
                    && !matches!(time::timeout(patience, sink.subscribe(&inbox)).await, Ok(Ok(_)))
                {
                    return;
                }
                heard = Instant::now();
            }
        }
    }
}

fn is_awaited(shared: &Weak<SharedNotices>) -> bool {
    shared.upgrade().is_some_and(|shared| {
        !shared.heard.lock().listeners.is_empty() || !shared.mailboxes.lock().is_empty()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_notice_is_kept_however_many_waiters_have_gone() {
        let mut heard = HeardNotices::default();
        for order in 0..10 * MOST_EARLY {
            heard.keep_early(&order.to_string(), None);
            assert!(heard.early.len() + heard.earlier.len() <= 2 * MOST_EARLY);
        }
        let newest = (10 * MOST_EARLY - 1).to_string();
        assert!(heard.take_early(&newest).is_some());
        assert!(heard.take_early(&newest).is_none() && heard.take_early("0").is_none());
    }
}
