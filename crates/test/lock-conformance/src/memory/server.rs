//! The in-memory server, which stores expiring records, one token counter and the waiters' subscriptions.

use std::{
    collections::HashMap,
    fmt,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use lock_core::{
    FencingToken, Key, Result,
    backend::{AcquireReply, BootInstant, Effect, ReleaseListener, Released, Renewal},
};
use tokio::sync::{Notify, futures::OwnedNotified};

use super::inbox::Inbox;
use crate::Data;

/// A server that grants leases. Clones refer to the same server.
#[derive(Clone, Debug, Default)]
pub struct MemoryServer {
    inbox: Inbox<Table>,
    clients: Arc<AtomicUsize>,
}

/// The server's state. A request is a closure that runs on it.
#[derive(Default)]
pub struct Table {
    records: HashMap<Key, Record>,
    subscribers: HashMap<Key, (Arc<Notify>, usize)>,
    last_token: u64,
}

struct Record {
    owner: String,
    token: FencingToken,
    expires_at: BootInstant,
}

impl MemoryServer {
    /// Sends a request and awaits the response. Once sent, the request is executed even if the caller is cancelled.
    ///
    /// # Errors
    ///
    /// Returns an error if the server was restarted before it executed the request.
    pub async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Table) -> T + Send + 'static,
    ) -> Result<T> {
        self.inbox.call(request).await
    }

    /// Pauses the server, which still accepts requests but doesn't execute them.
    pub fn pause(&self) {
        self.inbox.pause();
    }

    /// Resumes the server, and executes the requests that arrived during the pause.
    pub fn resume(&self) {
        self.inbox.resume();
    }

    /// Discards all pending requests. With [`Data::Erased`], it also discards the data.
    pub fn restart(&self, data: Data) {
        self.inbox.restart(|table| {
            if data == Data::Erased {
                table.records.clear();
                table.last_token = 0;
            }
        });
    }

    /// Deletes the record of `key`, regardless of its owner.
    pub fn forget(&self, key: &Key) {
        self.inbox.with_table(|table| table.forget(key));
    }

    /// Returns the number of records and subscriptions for `key`.
    #[must_use]
    pub fn traces(&self, key: &Key) -> usize {
        self.inbox.with_table(|table| {
            let waiters = table.subscribers.get(key).map_or(0, |(_, waiters)| *waiters);
            usize::from(table.is_held(key)) + waiters
        })
    }

    /// Returns the number of connected clients.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.clients.load(Ordering::SeqCst)
    }

    pub(super) fn connect(&self) -> Connection {
        self.clients.fetch_add(1, Ordering::SeqCst);
        Connection(self.clone())
    }

    /// Subscribes to the releases of `key` until the result is dropped.
    #[must_use]
    pub fn subscribe(&self, key: &Key) -> Subscription {
        let notify = self.inbox.with_table(|table| {
            let (notify, waiters) = table.subscribers.entry(key.clone()).or_default();
            *waiters += 1;
            Arc::clone(notify)
        });
        Subscription { server: self.clone(), key: key.clone(), notify, notified: None }
    }
}

impl Table {
    fn holder(&self, key: &Key) -> Option<&Record> {
        self.records.get(key).filter(|record| record.expires_at > BootInstant::now())
    }

    fn held_by(&mut self, key: &Key, owner: &str) -> Option<&mut Record> {
        self.holder(key)?;
        self.records.get_mut(key).filter(|record| record.owner == owner)
    }

    /// Grants `key` to `owner` if the key is free, or if `owner` already holds it.
    pub fn acquire(&mut self, key: &Key, owner: &str, ttl: Duration) -> AcquireReply {
        let now = BootInstant::now();
        if let Some(record) = self.held_by(key, owner) {
            record.expires_at = now.after(ttl);
            return AcquireReply::Granted { token: record.token, ttl };
        }
        if let Some(record) = self.holder(key) {
            return AcquireReply::Busy { free_in: record.expires_at.since(now), effect: Effect::None };
        }
        // The current time is a lower bound, so that tokens keep increasing even if the counter is lost.
        let micros = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_micros());
        self.last_token = (self.last_token + 1).max(u64::try_from(micros).unwrap_or(0));
        let token = FencingToken::new(self.last_token);
        self.records
            .insert(key.clone(), Record { owner: owner.to_owned(), token, expires_at: now.after(ttl) });
        AcquireReply::Granted { token, ttl }
    }

    /// Resets the lease to its full TTL if `owner` holds `key`.
    pub fn renew(&mut self, key: &Key, owner: &str, ttl: Duration) -> Renewal {
        match self.held_by(key, owner) {
            None => Renewal::NotOwner,
            Some(record) => {
                record.expires_at = BootInstant::now().after(ttl);
                Renewal::Extended(ttl)
            }
        }
    }

    /// Frees `key` if `owner` holds it.
    pub fn release(&mut self, key: &Key, owner: &str) -> Released {
        if !self.holds(key, owner) {
            return Released::NotOwner;
        }
        self.records.remove(key);
        self.notify_subscribers(key);
        Released::Freed
    }

    /// Returns whether `key` is held.
    #[must_use]
    pub fn is_held(&self, key: &Key) -> bool {
        self.holder(key).is_some()
    }

    /// Returns whether `owner` holds `key`.
    #[must_use]
    pub fn holds(&mut self, key: &Key, owner: &str) -> bool {
        self.held_by(key, owner).is_some()
    }

    /// Deletes the record of `key`, regardless of its owner.
    pub fn forget(&mut self, key: &Key) {
        self.records.remove(key);
    }

    fn notify_subscribers(&self, key: &Key) {
        if let Some((notify, _)) = self.subscribers.get(key) {
            notify.notify_waiters();
        }
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("records", &self.records.len()).finish_non_exhaustive()
    }
}

/// A client's connection, which is counted until it is dropped.
#[derive(Debug)]
pub(super) struct Connection(MemoryServer);

impl Connection {
    pub(super) fn server(&self) -> &MemoryServer {
        &self.0
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.clients.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A subscription to the releases of one key.
#[derive(Debug)]
pub struct Subscription {
    server: MemoryServer,
    key: Key,
    notify: Arc<Notify>,
    notified: Option<Pin<Box<OwnedNotified>>>,
}

impl ReleaseListener for Subscription {
    async fn listen(&mut self) -> Result<()> {
        self.notified.get_or_insert_with(|| Box::pin(Arc::clone(&self.notify).notified_owned()));
        Ok(())
    }

    async fn released(&mut self) {
        if let Some(notified) = &mut self.notified {
            notified.await;
            self.notified = None;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.server.inbox.with_table(|Table { subscribers, .. }| {
            let (_, waiters) = subscribers.get_mut(&self.key).expect("every subscription is counted");
            *waiters -= 1;
            if *waiters == 0 {
                subscribers.remove(&self.key);
            }
        });
    }
}
