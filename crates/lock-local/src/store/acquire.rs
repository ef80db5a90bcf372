//! Acquires a key, and waits in its queue if it is held.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use lock_core::{Key, LockGuard, Result, backend::WaitingBackend};

use crate::store::{LocalBackend, queues::Mode, release::QueueEntry};

impl LocalBackend {
    pub(crate) fn try_now(&self, key: Key, mode: Mode) -> Result<Option<LockGuard>> {
        let (hash, shard) = self.shard(&key);
        let acquired = shard.lock().try_acquire(hash, &key, mode)?;
        Ok(acquired.map(|ticket| LockGuard::new(QueueEntry::new(shard, key, ticket))))
    }
}

impl WaitingBackend for LocalBackend {
    fn lock(&self, key: Key) -> impl Future<Output = Result<LockGuard>> {
        Acquire { backend: self, key, mode: Mode::Exclusive, entry: None }
    }

    fn lock_shared(&self, key: Key) -> impl Future<Output = Result<LockGuard>> {
        Acquire { backend: self, key, mode: Mode::Shared, entry: None }
    }
}

/// The future that acquires a key. It joins the key's queue if the key is held.
struct Acquire<'a> {
    backend: &'a LocalBackend,
    key: Key,
    mode: Mode,
    entry: Option<Arc<QueueEntry>>,
}

impl Future for Acquire<'_> {
    type Output = Result<LockGuard>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(entry) = &mut self.entry {
            let token = ready!(entry.poll_granted(context));
            // A reader that has joined other readers uses their token.
            if token != entry.ticket.token {
                Arc::get_mut(entry).expect("a queue entry has a single owner").ticket.token = token;
            }
        }
        if let Some(entry) = self.entry.take() {
            return Poll::Ready(Ok(LockGuard::new(entry)));
        }
        let (hash, shard) = self.backend.shard(&self.key);
        let mut acquired = shard.lock().try_acquire(hash, &self.key, self.mode)?;
        if acquired.is_none() {
            // The waker is cloned while the shard is unlocked: see `Queues`. The key may have been freed meanwhile.
            let waker = context.waker().clone();
            let mut queues = shard.lock();
            acquired = queues.try_acquire(hash, &self.key, self.mode)?;
            if acquired.is_none() {
                let ticket = queues.enqueue(hash, &self.key, self.mode, waker);
                drop(queues);
                self.entry = Some(QueueEntry::new(shard, self.key.clone(), ticket));
                return Poll::Pending;
            }
        }
        let ticket = acquired.expect("a busy key returns `Pending` above");
        Poll::Ready(Ok(LockGuard::new(QueueEntry::new(shard, self.key.clone(), ticket))))
    }
}
