//! The requests that a semaphore sends, and how it handles servers that fail.

use std::{
    future::pending,
    sync::atomic::{AtomicUsize, Ordering},
};

use futures_util::future::join_all;
use lock_core::{
    Error, OptionalExt, Permits, Result,
    backend::{Backend, RetryPolicy, WaitingBackend, with_background},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use tokio::runtime::Handle;

use super::*;

/// A backend that counts requests. It simulates a separate server for each permit, which can be down.
struct Servers {
    locks: Memory,
    requests: Arc<AtomicUsize>,
    /// A bit for each permit whose server is down.
    down: Arc<AtomicUsize>,
}

impl Servers {
    fn record_request(&self, key: &Key) -> Result<()> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        let slot: u32 =
            key.as_str().rsplit("permit").next().and_then(|slot| slot.parse().ok()).expect("a slot");
        if self.down.load(Ordering::SeqCst) & (1 << slot) != 0 {
            return Err(Error::new(ErrorKind::Unavailable, "down"));
        }
        Ok(())
    }
}

impl Backend for Servers {
    fn capabilities(&self) -> Capabilities {
        self.locks.capabilities()
    }

    fn retry_policy(&self) -> &RetryPolicy {
        self.locks.backend().retry_policy()
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        self.record_request(&key)?;
        self.locks.backend().try_lock(key).await
    }

    async fn close(&self) {
        self.locks.close().await;
    }
}

impl WaitingBackend for Servers {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        self.record_request(&key)?;
        self.locks.backend().lock(key).await
    }
}

struct Fixture {
    locks: Locker<Servers>,
    requests: Arc<AtomicUsize>,
    down: Arc<AtomicUsize>,
}

impl Fixture {
    fn new() -> Self {
        let locks = memory(&MemoryServer::default(), &Options::default());
        let [requests, down] = [(); 2].map(|()| Arc::<AtomicUsize>::default());
        let servers = Servers { locks, requests: Arc::clone(&requests), down: Arc::clone(&down) };
        Self { locks: Locker::new(servers), requests, down }
    }

    fn permits(&self, count: usize) -> Permits<Servers> {
        self.locks.permits("llm/gpt", count)
    }

    /// Returns the number of requests since the last call.
    fn take_request_count(&self) -> usize {
        self.requests.swap(0, Ordering::SeqCst)
    }
}

/// Runs the callers so that all of them join the wait list before the first is served. On another thread, their
/// contender could serve each caller before the next one arrives.
async fn join_queued<F: Future>(callers: impl Iterator<Item = F>) -> Vec<F::Output> {
    with_background(Handle::current(), join_all(callers)).await
}

#[tokio::test]
async fn a_free_permit_costs_no_more_than_a_lock() -> Result<()> {
    let fixture = Fixture::new();
    fixture.permits(8).acquire().await?.release().await?;
    assert_eq!(fixture.take_request_count(), 1);
    let held = join_queued((0..8).map(async |_| fixture.permits(8).acquire().await)).await;
    assert_eq!(held.into_iter().filter_map(Result::ok).count(), 8);
    assert!(
        fixture.take_request_count() <= 16,
        "the first caller's attempts, plus one shared pass over the slots"
    );
    Ok(())
}

#[tokio::test]
async fn many_waiters_of_a_locker_cost_no_more_than_for_a_lock() -> Result<()> {
    const WAITERS: usize = 50;
    let fixture = Fixture::new();
    let held = [fixture.permits(4).acquire().await?, fixture.permits(4).acquire().await?];
    fixture.take_request_count();
    let wait = async |_| fixture.permits(4).acquire().await?.release().await;
    let waited = soon("all waiters to be served", join_queued((0..WAITERS).map(wait))).await;
    waited.into_iter().collect::<Result<()>>()?;
    let requests = fixture.take_request_count();
    assert!(requests <= WAITERS * 3 / 2, "{requests} requests for {WAITERS} waiters and 4 slots");
    drop(held);
    Ok(())
}

#[tokio::test]
async fn a_failed_server_only_affects_its_own_permits() -> Result<()> {
    let fixture = Fixture::new();
    fixture.down.store(0b10, Ordering::SeqCst);
    for _ in 0..10 {
        let held = [
            fixture.permits(3).try_acquire().await.optional()?,
            fixture.permits(3).try_acquire().await.optional()?,
        ];
        assert!(held.iter().all(Option::is_some), "the servers of two permits are up: {held:?}");
        // It is unknown whether the third permit is free.
        assert_eq!(
            fixture.permits(3).try_acquire().await.optional().unwrap_err().kind(),
            ErrorKind::Unavailable
        );
        for permit in held.into_iter().flatten() {
            permit.release().await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_waiter_outlasts_servers_that_fail_if_others_have_permits() -> Result<()> {
    let fixture = Fixture::new();
    let mut held = vec![fixture.permits(2).acquire().await?, fixture.permits(2).acquire().await?];
    held.sort_by_key(|permit| permit.slot());
    fixture.down.store(0b10, Ordering::SeqCst);
    fixture.take_request_count();
    let permits = fixture.permits(2);
    let freed = async {
        // There is one attempt and one wait for each permit. One of the waits fails.
        becomes("the waiter to wait", true, || Ok(fixture.requests.load(Ordering::SeqCst) >= 4)).await;
        held.remove(0).release().await
    };
    let (permit, freed) = soon("the wait", async { tokio::join!(permits.acquire(), freed) }).await;
    freed?;
    assert_eq!(permit?.slot(), 0);
    // A caller that times out doesn't know whether all permits are held.
    let held_again = fixture.permits(1).acquire().await?;
    let waited = fixture.permits(2).acquire_timeout(Duration::from_millis(20)).await.optional();
    assert_eq!(waited.unwrap_err().kind(), ErrorKind::Unavailable);
    held_again.release().await
}

#[tokio::test(start_paused = true)]
async fn a_wait_fails_after_one_ttl_or_its_timeout_if_all_servers_are_down() {
    let fixture = Fixture::new();
    fixture.down.store(0b1111, Ordering::SeqCst);
    let start = time::Instant::now();
    assert_eq!(fixture.permits(4).acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!((10..=11).contains(&start.elapsed().as_secs()), "{:?} of paused time", start.elapsed());
    assert!(fixture.take_request_count() <= 4 * 30, "the searches must back off");
    let start = time::Instant::now();
    let waited = fixture.permits(4).acquire_timeout(Duration::from_secs(60)).await.optional();
    assert_eq!((waited.unwrap_err().kind(), start.elapsed().as_secs()), (ErrorKind::Unavailable, 60));
}

#[tokio::test]
async fn the_future_of_a_waiter_is_small() {
    let size = size_of_val(&Fixture::new().permits(1).acquire());
    assert!(size <= 768, "each waiting task stores {size} bytes");
}

#[tokio::test]
async fn an_unpolled_waiter_does_not_block_others() -> Result<()> {
    let fixture = Fixture::new();
    let held = fixture.permits(1).acquire().await?;
    let permits = fixture.permits(1);
    let mut unpolled = Box::pin(permits.acquire());
    let polled = time::timeout(Duration::from_millis(50), &mut unpolled).await;
    assert!(polled.is_err(), "the permit is held: {polled:?}");
    held.release().await?;
    soon("the wait behind an unpolled future", fixture.permits(1).acquire()).await?.release().await?;
    soon("the future that is polled again", unpolled).await?.release().await
}

#[tokio::test]
async fn a_waiter_with_a_smaller_permit_count_does_not_block_others() -> Result<()> {
    let fixture = Fixture::new();
    let first = fixture.permits(1).acquire().await?;
    let second = fixture.permits(2).acquire().await?;
    let few = fixture.permits(1);
    let many = fixture.permits(2);
    fixture.take_request_count();
    let few = tokio::spawn(async move { few.acquire().await });
    // One request is the attempt, and the other joins the queue.
    becomes("a waiter for the first permit", true, || Ok(fixture.requests.load(Ordering::SeqCst) >= 2)).await;
    second.release().await?;
    assert_eq!(soon("the wait for either", many.acquire()).await?.slot(), 1);
    first.release().await?;
    let permit = soon("the wait for the first", few).await.expect("no panic")?;
    assert_eq!(permit.slot(), 0);
    Ok(())
}

/// Every slot is held. Waiting for a slot fails once: immediately for slot 0, and five seconds later for slot 1.
#[derive(Default)]
struct Outages {
    /// A bit for each slot whose wait has failed.
    failed: AtomicUsize,
    /// Whether new requests keep failing once the waits have started.
    are_permanent: bool,
    retry_policy: RetryPolicy,
}

impl Backend for Outages {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData)
    }

    fn retry_policy(&self) -> &RetryPolicy {
        &self.retry_policy
    }

    async fn try_lock(&self, _: Key) -> Result<Option<LockGuard>> {
        if self.are_permanent && self.failed.load(Ordering::SeqCst) != 0 {
            return Err(Error::new(ErrorKind::Unavailable, "an outage"));
        }
        Ok(None)
    }

    async fn close(&self) {}
}

impl WaitingBackend for Outages {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        let slot = u64::from(key.as_str().ends_with('1'));
        if self.failed.fetch_or(1 << slot, Ordering::SeqCst) & (1 << slot) != 0 {
            return pending().await;
        }
        time::sleep(Duration::from_secs(5 * slot)).await; // why: paused time, which separates the outages
        Err(Error::new(ErrorKind::Unavailable, "an outage"))
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_continues_if_the_slots_fail_at_different_times() -> Result<()> {
    let permits: Permits<Outages> = Locker::new(Outages::default()).permits("gpu", 2);
    let waiting = permits.acquire_timeout(Duration::from_secs(60));
    assert!(with_background(Handle::current(), waiting).await.optional()?.is_none(), "every slot is held");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_wait_fails_if_all_slots_stay_unreachable() {
    let outages = Outages { are_permanent: true, ..Outages::default() };
    let permits: Permits<Outages> = Locker::new(outages).permits("gpu", 2);
    let waiting = permits.acquire_timeout(Duration::from_secs(60));
    assert_eq!(with_background(Handle::current(), waiting).await.unwrap_err().kind(), ErrorKind::Unavailable);
}
