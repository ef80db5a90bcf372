//! Tests of the schedules that a relay must survive. They use paused time, because a relay only opens if handoffs are
//! fast, which a real server can't guarantee.

use std::{collections::VecDeque, pin::pin};

use futures_util::FutureExt;
use tokio::{
    runtime::Handle,
    task::{JoinHandle, yield_now},
};

use super::*;
use crate::{
    ErrorKind, FencingToken, LockGuard, Locker, Options,
    backend::lease_store::{AcquireReply, Renewal},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
    lease::{Leased, wait::WaitingStore},
    runtime::background::with_background,
};

const KEY: &str = "orders/42";

/// How often a queued claim checks the key.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A server with one key.
#[derive(Default)]
struct Server {
    holder: Option<OwnerId>,
    /// The waiter of another locker that the next release grants the key to.
    rival: Option<OwnerId>,
    last_queued: Option<OwnerId>,
}

struct Store(Arc<Mutex<Server>>);

impl WaitingStore for Store {}

impl LeaseStore for Store {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Fifo, TokenOrder::Cluster)
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        let is_granted = *self.0.lock().holder.get_or_insert(claim.owner()) == claim.owner();
        // The request has taken effect, and its response is in flight.
        yield_now().await;
        if is_granted {
            return Ok(AcquireReply::Granted { token: FencingToken::new(1), ttl: claim.ttl() });
        }
        self.0.lock().last_queued = Some(claim.owner());
        Ok(AcquireReply::Queued { free_in: POLL_INTERVAL })
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        Ok(Renewal::of(self.verify(claim).await?, claim.ttl()))
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let mut server = self.0.lock();
        if server.holder != Some(claim.owner()) {
            return Ok(Released::NotOwner);
        }
        server.holder = server.rival.take();
        Ok(Released::Freed)
    }

    fn can_hand_over(&self, _: &Key) -> bool {
        true
    }

    fn hands_over_in_one_request(&self) -> bool {
        true
    }

    async fn undo(&self, claim: &Claim, _: impl FnMut() + Send) -> Result<()> {
        self.release(claim).await.map(drop)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        Ok(self.0.lock().holder == Some(claim.owner()))
    }
}

struct Fixture {
    server: Arc<Mutex<Server>>,
    locks: Locker<Leased<Store>>,
    waiters: VecDeque<JoinHandle<Result<LockGuard>>>,
}

impl Fixture {
    /// Returns a locker with an open relay and `count` waiters, and the guard of the current holder.
    async fn with_waiters(count: usize) -> Result<(Self, LockGuard)> {
        let server = Arc::<Mutex<Server>>::default();
        let create = async { Leased::new(Store(Arc::clone(&server)), &Options::default()) };
        let locks = Locker::new(with_background(Handle::current(), create).await?);
        let first = locks.lock(KEY).await?;
        let wait = |locks: Locker<_>| tokio::spawn(async move { locks.lock(KEY).await });
        let waiters = (0..=count).map(|_| wait(locks.clone())).collect();
        time::sleep(POLL_INTERVAL / 2).await; // why: in paused time, this lets all waiters queue
        first.release().await?;
        let mut fixture = Self { server, locks, waiters };
        let guard = fixture.next_holder().await?;
        Ok((fixture, guard))
    }

    /// Waits for the oldest waiter, and checks that the server considers it the holder.
    async fn next_holder(&mut self) -> Result<LockGuard> {
        let waiter = self.waiters.pop_front().expect("a waiter is left");
        let guard = time::timeout(3 * POLL_INTERVAL, waiter).await.expect("the waiter is stuck").unwrap()?;
        guard.verify().await?;
        Ok(guard)
    }

    /// Polls a release once, and checks that this has passed the key on without the help of another task.
    fn start_release(&self, guard: LockGuard) -> BoxFuture<'static, Result<()>> {
        let previous = self.holder();
        let mut release = guard.release().boxed();
        assert!(release.as_mut().now_or_never().is_none(), "the response should be in flight");
        assert!(self.holder().is_some() && self.holder() != previous, "the holder should send the handoff");
        release
    }

    fn holder(&self) -> Option<OwnerId> {
        self.server.lock().holder
    }
}

#[tokio::test(start_paused = true)]
async fn holders_pass_the_key_on_in_order() -> Result<()> {
    let (mut fixture, mut guard) = Fixture::with_waiters(3).await?;
    for _ in 0..3 {
        fixture.start_release(guard).await?;
        guard = fixture.next_holder().await?;
    }
    guard.release().await?;
    assert_eq!(fixture.holder(), None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_guard_or_cancelled_release_does_not_block_waiters() -> Result<()> {
    let (mut fixture, guard) = Fixture::with_waiters(2).await?;
    drop(guard);
    let guard = fixture.next_holder().await?;
    drop(fixture.start_release(guard));
    fixture.next_holder().await?.release().await
}

#[tokio::test(start_paused = true)]
async fn a_release_that_is_polled_too_late_creates_no_second_holder() -> Result<()> {
    let (mut fixture, guard) = Fixture::with_waiters(2).await?;
    let release = fixture.start_release(guard);
    let guard = fixture.next_holder().await?;
    release.await?;
    time::timeout(POLL_INTERVAL, &mut fixture.waiters[0]).await.expect_err("the key is held");
    guard.release().await?;
    fixture.next_holder().await?.release().await
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_is_not_polled_is_skipped() -> Result<()> {
    let (fixture, guard) = Fixture::with_waiters(0).await?;
    let mut stored = pin!(fixture.locks.lock(KEY));
    assert!(stored.as_mut().now_or_never().is_none(), "the key is held");
    fixture.start_release(guard).await?;
    fixture.locks.lock_timeout(KEY, POLL_INTERVAL).await?.release().await
}

#[tokio::test(start_paused = true)]
async fn a_claim_behind_another_locker_keeps_its_position() -> Result<()> {
    let (mut fixture, guard) = Fixture::with_waiters(1).await?;
    fixture.server.lock().rival = Some(OwnerId::random());
    fixture.start_release(guard).await?;
    let queued = fixture.server.lock().last_queued;
    fixture.server.lock().holder = None;
    let _guard = fixture.next_holder().await?;
    assert_eq!(fixture.holder(), queued);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn close_cleans_up_the_claim_in_flight() -> Result<()> {
    let (mut fixture, guard) = Fixture::with_waiters(1).await?;
    let _release = fixture.start_release(guard);
    fixture.locks.close().await;
    assert_eq!(fixture.holder(), None);
    assert_eq!(fixture.next_holder().await.unwrap_err().kind(), ErrorKind::Closed);
    Ok(())
}
