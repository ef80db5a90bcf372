//! The backend: shards of queues, and the places in the queues.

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
    store::queues::{Left, Mode, Queues, Ticket},
    sync::Mutex,
};

// Loom makes all mutexes anew for each interleaving, so a model has a single shard.
const SHARDS: usize = if cfg!(lock_local_loom) { 1 } else { 64 };

/// The backend of a [`LocalLocker`](crate::LocalLocker).
pub struct LocalBackend {
    hasher: DefaultHashBuilder,
    // Each guard keeps only its shard alive. All processors would contend for the reference count of the whole.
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
        Ok(acquired.map(|ticket| LockGuard::new(Place::new(shard, key, ticket))))
    }

    fn shard(&self, key: &Key) -> (u64, &Arc<Shard>) {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(key.as_str().as_bytes());
        let hash = hasher.finish();
        // The table takes the lowest bits and the highest seven.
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
        Acquire { local: self, key, mode: Mode::Exclusive, waits: None }
    }

    fn lock_shared(&self, key: Key) -> impl Future<Output = Result<LockGuard>> {
        Acquire { local: self, key, mode: Mode::Shared, waits: None }
    }
}

struct Acquire<'a> {
    local: &'a LocalBackend,
    key: Key,
    mode: Mode,
    waits: Option<Arc<Place>>,
}

impl Future for Acquire<'_> {
    type Output = Result<LockGuard>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(place) = &mut self.waits {
            let token: FencingToken = ready!(place.poll_turn(context));
            // A reader that has joined other readers uses their token.
            if token != place.ticket.token {
                Arc::get_mut(place).expect("a place has a single owner").ticket.token = token;
            }
        }
        if let Some(place) = self.waits.take() {
            return Poll::Ready(Ok(LockGuard::new(place)));
        }
        let (hash, shard) = self.local.shard(&self.key);
        let mut acquired = shard.lock().try_acquire(hash, &self.key, self.mode)?;
        if acquired.is_none() {
            // The waker is cloned while the shard is unlocked: see `Queues`. The key may have been freed meanwhile.
            let waker = context.waker().clone();
            let mut queues = shard.lock();
            acquired = queues.try_acquire(hash, &self.key, self.mode)?;
            if acquired.is_none() {
                let ticket = queues.enqueue(hash, &self.key, self.mode, waker);
                drop(queues);
                self.waits = Some(Place::new(shard, self.key.clone(), ticket));
                return Poll::Pending;
            }
        }
        let ticket = acquired.expect("whoever has none waits");
        Poll::Ready(Ok(LockGuard::new(Place::new(shard, self.key.clone(), ticket))))
    }
}

/// A place in the queue of a key, of a waiter that becomes the holder, or of a holder from the start. The place has a
/// single owner at a time: first the claim, then the guard.
///
/// Dropping the place leaves the queue, as a waiter or as the holder. So a claim that is cancelled just when it got the
/// key passes the key on.
struct Place {
    shard: Arc<Shard>,
    key: Key,
    ticket: Ticket,
}

impl Place {
    fn new(shard: &Arc<Shard>, key: Key, ticket: Ticket) -> Arc<Self> {
        Arc::new(Self { shard: Arc::clone(shard), key, ticket })
    }

    fn poll_turn(&self, context: &Context<'_>) -> Poll<FencingToken> {
        // The waker is cloned before the shard is locked, and the previous waker is dropped after that: see `Queues`.
        let mut waker = context.waker().clone();
        self.shard.lock().poll_turn(&self.ticket, &mut waker)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let left = self.shard.lock().leave(&self.ticket);
        match left {
            Left::Nothing => {}
            Left::PassedTo(successor) => successor.wake(),
            Left::PassedToReaders(readers) => readers.into_iter().for_each(Waker::wake),
            Left::Waiter { own, readers } => {
                readers.into_iter().for_each(Waker::wake);
                drop(own);
            }
        }
    }
}

impl InProcessHold for Place {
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
