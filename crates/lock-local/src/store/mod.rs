//! The backend: a sharded table with one queue per key. Locks have no lease, so there is nothing to renew.

pub(crate) mod queues;

use std::{
    array, fmt,
    hash::{BuildHasher, Hasher},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use hashbrown::DefaultHashBuilder;
use lock_core::{
    Capabilities, FencingToken, Key, LockGuard, Result, Scope, TokenOrder, Waiting,
    backend::{Backend, InProcessHold, InProcessKeys, Inspector, WaitingBackend},
};

use crate::{
    store::queues::{LeaveOutcome, Mode, Queues, Ticket},
    sync::Mutex,
};

// Loom recreates every mutex for each interleaving, so a model only has one shard.
const SHARDS: usize = if cfg!(lock_local_loom) { 1 } else { 64 };

/// The backend of a [`LocalLocker`](crate::LocalLocker).
pub struct LocalBackend {
    hasher: DefaultHashBuilder,
    // Each guard only keeps its own shard alive, because all CPUs would contend for a single reference count.
    shards: [Arc<Shard>; SHARDS],
}

type Shard = Mutex<Queues>;

impl LocalBackend {
    pub(crate) fn keys_in_use(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    pub(crate) fn try_now(&self, key: Key, mode: Mode) -> Result<Option<LockGuard>> {
        let (hash, shard) = self.shard(&key);
        let acquired = shard.lock().try_acquire(hash, &key, mode)?;
        Ok(acquired.map(|ticket| LockGuard::new(QueueEntry::new(shard, key, ticket))))
    }

    fn shard(&self, key: &Key) -> (u64, &Arc<Shard>) {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(key.as_str().as_bytes());
        let hash = hasher.finish();
        // Use the middle bits, because the hash table uses the lowest bits and the highest seven.
        (hash, &self.shards[(hash >> 40) as usize & (SHARDS - 1)])
    }
}

impl Default for LocalBackend {
    fn default() -> Self {
        let shards = array::from_fn(|_| Arc::new(Mutex::new(Queues::default())));
        Self { hasher: DefaultHashBuilder::default(), shards }
    }
}

impl fmt::Debug for LocalBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalBackend").field("keys_in_use", &self.keys_in_use()).finish_non_exhaustive()
    }
}

impl Backend for LocalBackend {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Process, Waiting::Fifo, TokenOrder::Locker)
            .with_runs()
            .with_shared_locks()
            .with_max_permits(usize::MAX)
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        self.try_now(key, Mode::Exclusive)
    }

    async fn try_lock_shared(&self, key: Key) -> Result<Option<LockGuard>> {
        self.try_now(key, Mode::Shared)
    }

    async fn close(&self) {
        for shard in &self.shards {
            shard.lock().close();
        }
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        Ok(self.shard(key).1.lock().read_record(key))
    }

    fn inspect(&self) -> Option<Inspector<'_>> {
        Some(Inspector::new(self))
    }
}

impl InProcessKeys for LocalBackend {
    fn held(&self, only: Option<&Key>) -> Vec<(Key, FencingToken, usize)> {
        self.held_with_readers(only)
            .into_iter()
            .map(|(key, token, waiting, _)| (key, token, waiting))
            .collect()
    }

    fn held_with_readers(&self, only: Option<&Key>) -> Vec<(Key, FencingToken, usize, Option<usize>)> {
        match only {
            Some(key) => self.shard(key).1.lock().held(only),
            None => self.shards.iter().flat_map(|shard| shard.lock().held(None)).collect(),
        }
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

/// The entry of a waiter or a holder in a key's queue. It has one owner at a time: first the acquire future, and then
/// the guard.
///
/// Dropping it leaves the queue, and releases the key if it holds it. An acquire that is cancelled just after it was
/// granted therefore passes the key to the next waiter.
struct QueueEntry {
    shard: Arc<Shard>,
    key: Key,
    ticket: Ticket,
}

impl QueueEntry {
    fn new(shard: &Arc<Shard>, key: Key, ticket: Ticket) -> Arc<Self> {
        Arc::new(Self { shard: Arc::clone(shard), key, ticket })
    }

    fn poll_granted(&self, context: &Context<'_>) -> Poll<FencingToken> {
        // The waker is cloned before the shard is locked, and the previous waker is dropped after that: see `Queues`.
        let mut waker = context.waker().clone();
        self.shard.lock().poll_granted(&self.ticket, &mut waker)
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let outcome = self.shard.lock().leave(&self.ticket);
        match outcome {
            LeaveOutcome::NoHandoff => {}
            LeaveOutcome::GrantedToWriter(successor) => successor.wake(),
            LeaveOutcome::GrantedToReaders(readers) => readers.into_iter().for_each(Waker::wake),
            LeaveOutcome::Waiter { own, readers } => {
                readers.into_iter().for_each(Waker::wake);
                drop(own);
            }
        }
    }
}

impl InProcessHold for QueueEntry {
    fn key(&self) -> &Key {
        &self.key
    }

    fn fencing_token(&self) -> FencingToken {
        self.ticket.token
    }

    fn is_shared(&self) -> bool {
        self.ticket.mode == Mode::Shared
    }

    fn write_record(&self, text: &str) -> Result<()> {
        self.shard.lock().write_record(&self.key, text);
        Ok(())
    }
}
