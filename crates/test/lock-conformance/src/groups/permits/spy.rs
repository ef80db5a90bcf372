//! A wrapper that observes how a locker uses its permit queue, so that properties don't depend on stored formats.

use std::sync::Arc;

use lock_core::{
    AnyLocker, Capabilities, Key, LockGuard, Locker, Permit, Permits, Result,
    backend::{
        Backend, BoxFuture, PermitOffer, PermitQueue, PermitWaiter, Semaphore, Ticket, WaitingBackend,
    },
};
use parking_lot::Mutex;
use tokio::{
    sync::{Barrier, Notify},
    task::JoinHandle,
};

use crate::steps::{SOON, within};

/// A locker whose backend has a permit queue.
pub(super) struct Spy(Locker<SpyBackend>);

impl Spy {
    pub(super) fn new(inner: AnyLocker) -> Self {
        Self(Locker::new(SpyBackend { inner, queued: Notify::new(), barrier: Mutex::default() }))
    }

    /// Starts a wait for a permit, and returns once its ticket is in the queue. All permits must be held.
    pub(super) async fn enqueue(&self, name: &Key, count: usize) -> JoinHandle<Result<Permit>> {
        let permits: Permits<SpyBackend> = self.0.permits(name.as_str(), count);
        let queued = self.0.backend().queued.notified();
        let mut waiter: JoinHandle<Result<Permit>> = tokio::spawn(async move { permits.acquire().await });
        tokio::select! {
            biased;
            () = within("joining the queue of a semaphore", 2 * SOON.get(), queued) => {}
            result = &mut waiter => panic!("all permits are held, so the caller must wait; it got {result:?}"),
        }
        waiter
    }

    /// Makes the next attempt to lock a permit wait at `barrier` first.
    pub(super) fn delay_next_attempt(&self, barrier: Arc<Barrier>) {
        *self.0.backend().barrier.lock() = Some(barrier);
    }
}

struct SpyBackend {
    inner: AnyLocker,
    /// Notified when the server has confirmed a ticket that is waiting.
    queued: Notify,
    barrier: Mutex<Option<Arc<Barrier>>>,
}

impl SpyBackend {
    fn queue(&self) -> &dyn PermitQueue {
        self.inner.backend().permit_queue().expect("more than 64 permits require a permit queue")
    }
}

impl Backend for SpyBackend {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        let barrier: Option<Arc<Barrier>> = self.barrier.lock().take();
        if let Some(barrier) = barrier {
            barrier.wait().await;
        }
        self.inner.backend().try_lock(key).await
    }

    async fn close(&self) {
        self.inner.close().await;
    }

    fn permit_queue(&self) -> Option<&dyn PermitQueue> {
        Some(self)
    }
}

impl WaitingBackend for SpyBackend {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        self.inner.backend().lock(key).await
    }
}

impl PermitQueue for SpyBackend {
    fn find<'a>(&'a self, semaphore: &'a Semaphore, ticket: Ticket) -> BoxFuture<'a, Result<Option<usize>>> {
        self.queue().find(semaphore, ticket)
    }

    fn waiter<'a>(&'a self, semaphore: &'a Semaphore) -> Box<dyn PermitWaiter + 'a> {
        Box::new(SpyWaiter { inner: self.queue().waiter(semaphore), queued: &self.queued })
    }
}

struct SpyWaiter<'a> {
    inner: Box<dyn PermitWaiter + 'a>,
    queued: &'a Notify,
}

impl PermitWaiter for SpyWaiter<'_> {
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>> {
        Box::pin(async move {
            let offers: Vec<PermitOffer> = self.inner.update(tickets).await?;
            if tickets.iter().any(Ticket::is_active) {
                self.queued.notify_waiters();
            }
            Ok(offers)
        })
    }

    fn offers(&self) -> BoxFuture<'_, Result<Vec<PermitOffer>>> {
        self.inner.offers()
    }
}
