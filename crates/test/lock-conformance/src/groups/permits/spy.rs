//! A wrapper that observes how a locker acquires permits, so that properties don't depend on stored formats.

use std::{collections::HashSet, sync::Arc};

use lock_core::{
    AnyLocker, Error, ErrorKind, Key, LockGuard, Locker, Permit, Permits, Result,
    backend::{
        Backend, BoxFuture, PermitOffer, PermitQueue, PermitWaiter, RetryPolicy, Semaphore, Ticket,
        WaitingBackend,
    },
    inspect::Capabilities,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Barrier, Notify, RwLock, RwLockWriteGuard},
    task::JoinHandle,
};

use crate::steps::{SOON, eventually, within};

/// A locker whose requests can be counted, delayed and failed. A request is a search or an attempt to lock a key.
pub(super) struct Spy(Locker<SpyBackend>);

impl Spy {
    pub(super) fn new(inner: AnyLocker) -> Self {
        Self(Locker::new(SpyBackend {
            inner,
            queued: Notify::new(),
            queued_counts: Mutex::default(),
            barrier: Mutex::default(),
            counts: Mutex::default(),
            pause: RwLock::new(()),
        }))
    }

    pub(super) fn permits(&self, name: &Key, count: usize) -> Permits<SpyBackend> {
        self.0.permits(name.as_str(), count)
    }

    /// Keeps the responses from the locker until the result is dropped. They are still counted.
    pub(super) async fn pause_responses(&self) -> RwLockWriteGuard<'_, ()> {
        self.0.backend().pause.write().await
    }

    /// Fails the next `count` requests with a transient error.
    pub(super) fn fail_next(&self, count: usize) {
        self.0.backend().counts.lock().failures_left = count;
    }

    /// Makes the next `count` attempts lose their permit to another caller of this locker, which soon releases it.
    pub(super) fn overtake_next(&self, count: usize) {
        self.0.backend().counts.lock().overtakes_left = count;
    }

    pub(super) fn responses(&self) -> usize {
        self.0.backend().counts.lock().responses
    }

    pub(super) async fn wait_for_responses(&self, count: usize) {
        eventually(&format!("{count} responses"), SOON.get(), || async {
            if self.responses() >= count { Ok(()) } else { Err(self.responses().to_string()) }
        })
        .await;
    }

    pub(super) fn most_in_flight(&self) -> usize {
        self.0.backend().counts.lock().most_in_flight
    }

    /// Starts a wait for a permit, and returns once its ticket is in the queue. All permits must be held.
    pub(super) async fn enqueue(&self, name: &Key, count: usize) -> JoinHandle<Result<Permit>> {
        self.enqueue_for(self.permits(name, count)).await
    }

    /// Like [`enqueue`](Self::enqueue), for a semaphore of this locker.
    pub(super) async fn enqueue_for(&self, permits: Permits<SpyBackend>) -> JoinHandle<Result<Permit>> {
        let queued = self.0.backend().queued.notified();
        let mut waiter: JoinHandle<Result<Permit>> = tokio::spawn(async move { permits.acquire().await });
        tokio::select! {
            biased;
            () = within("joining the queue of a semaphore", 2 * SOON.get(), queued) => {}
            result = &mut waiter => panic!("all permits are held, so the caller must wait; it got {result:?}"),
        }
        waiter
    }

    /// Gives a semaphore that has a waiter a count that it hasn't had yet, and waits for a ticket with that count.
    pub(super) async fn set_count(&self, permits: &Permits<SpyBackend>, count: usize) {
        permits.set_count(count).expect("the count is valid");
        eventually("a ticket with the new count", 2 * SOON.get(), || async {
            if self.0.backend().queued_counts.lock().contains(&count) { Ok(()) } else { Err("none") }
        })
        .await;
    }

    /// Makes the next attempt to lock a permit wait at `barrier` first.
    pub(super) fn delay_next_attempt(&self, barrier: Arc<Barrier>) {
        *self.0.backend().barrier.lock() = Some(barrier);
    }
}

pub(super) struct SpyBackend {
    inner: AnyLocker,
    /// Notified when the server has confirmed a ticket that is waiting.
    queued: Notify,
    /// The numbers of permits with which those tickets were queued.
    queued_counts: Mutex<HashSet<usize>>,
    barrier: Mutex<Option<Arc<Barrier>>>,
    counts: Mutex<Counts>,
    pause: RwLock<()>,
}

#[derive(Default)]
struct Counts {
    requests: usize,
    responses: usize,
    most_in_flight: usize,
    failures_left: usize,
    overtakes_left: usize,
}

impl SpyBackend {
    async fn send<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        {
            let mut counts = self.counts.lock();
            if counts.failures_left > 0 {
                counts.failures_left -= 1;
                return Err(Error::new(ErrorKind::Unavailable, "an injected failure").without_effect());
            }
            counts.requests += 1;
            counts.most_in_flight = counts.most_in_flight.max(counts.requests - counts.responses);
        }
        let response = request.await;
        self.counts.lock().responses += 1;
        drop(self.pause.read().await);
        response
    }

    fn is_overtaken(&self) -> bool {
        let mut counts = self.counts.lock();
        if counts.overtakes_left == 0 {
            return false;
        }
        counts.overtakes_left -= 1;
        true
    }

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
        let Some(guard) = self.send(self.inner.backend().try_lock(key)).await? else { return Ok(None) };
        if self.is_overtaken() { guard.release().await.map(|()| None) } else { Ok(Some(guard)) }
    }

    async fn close(&self) {
        self.inner.close().await;
    }

    fn retry_policy(&self) -> &RetryPolicy {
        self.inner.backend().retry_policy()
    }

    fn permit_queue(&self) -> Option<&dyn PermitQueue> {
        self.inner.backend().permit_queue().and(Some(self))
    }
}

impl WaitingBackend for SpyBackend {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        self.inner.backend().lock(key).await
    }
}

impl PermitQueue for SpyBackend {
    fn find<'a>(&'a self, semaphore: &'a Semaphore, ticket: Ticket) -> BoxFuture<'a, Result<Option<usize>>> {
        Box::pin(self.send(self.queue().find(semaphore, ticket)))
    }

    fn waiter<'a>(&'a self, semaphore: &'a Semaphore) -> Box<dyn PermitWaiter + 'a> {
        Box::new(SpyWaiter { inner: self.queue().waiter(semaphore), spy: self, count: semaphore.count() })
    }
}

struct SpyWaiter<'a> {
    inner: Box<dyn PermitWaiter + 'a>,
    spy: &'a SpyBackend,
    count: usize,
}

impl PermitWaiter for SpyWaiter<'_> {
    fn update<'a>(&'a self, tickets: &'a [Ticket]) -> BoxFuture<'a, Result<Vec<PermitOffer>>> {
        Box::pin(async move {
            let offers: Vec<PermitOffer> = self.inner.update(tickets).await?;
            if tickets.iter().any(Ticket::is_active) {
                self.spy.queued_counts.lock().insert(self.count);
                self.spy.queued.notify_waiters();
            }
            Ok(offers)
        })
    }

    fn offers(&self) -> BoxFuture<'_, Result<Vec<PermitOffer>>> {
        self.inner.offers()
    }
}
