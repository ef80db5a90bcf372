//! The guarantees that lock-core gives for every `LeaseStore` when requests fail.

use std::future;

use lock_core::OptionalExt;

use super::*;

const TTL: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// A server, and one client into which faults are injected.
struct Fixture {
    server: MemoryServer,
    faults: Faults,
    locker: Faulty,
    key: Key,
}

impl Fixture {
    fn new(options: &Options) -> Self {
        let server = MemoryServer::default();
        let faults = Faults::default();
        let locker = faulty(&server, &faults, options);
        Self { server, faults, locker, key: Key::new("orders/42").unwrap() }
    }

    async fn try_lock(&self) -> lock_core::Result<Option<LockGuard>> {
        self.locker.try_lock(self.key.as_str()).await.optional()
    }

    async fn take(&self) -> LockGuard {
        self.try_lock().await.expect("an attempt without faults").expect("the key is free")
    }

    /// Waits until the server stores nothing for the key.
    async fn wait_for_cleanup(&self) {
        becomes("traces", 0, || Ok(self.server.traces(&self.key))).await;
    }

    /// Closes the locker, which waits for cleanups and for retries of releases.
    async fn close(&self) {
        soon("close", self.locker.close()).await;
    }
}

fn long_ttl() -> Options {
    Options::default().with_ttl(TTL).with_request_timeout(REQUEST_TIMEOUT)
}

/// An undo that fails, or whose response is lost, is retried until the server confirms it.
#[tokio::test(flavor = "multi_thread")]
async fn an_undo_is_retried_until_it_is_confirmed() {
    let fixture = Fixture::new(&long_ttl());
    fixture.faults.next(Operation::Acquire, Fault::LoseReply, 1);
    for fault in [Fault::Error, Fault::Hang, Fault::Error, Fault::LoseReply, Fault::LoseReply] {
        fixture.faults.next(Operation::Undo, fault, 1);
    }
    assert_eq!(fixture.try_lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    fixture.close().await;
    assert_eq!(fixture.server.traces(&fixture.key), 0, "after close nothing is left");
}

/// A lock is released if its grant arrives so late that little of the lease is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_grant_that_arrives_too_late_is_released() {
    let fixture = Fixture::new(&long_ttl().with_min_validity(Duration::from_millis(29_300)));
    fixture.faults.next(Operation::Acquire, Fault::Delay(REQUEST_TIMEOUT * 2 / 3), 1);
    let error = fixture.try_lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}");
    fixture.wait_for_cleanup().await;
}

/// A renewal that hangs does not delay the release of its lock, nor the renewal of others.
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_renewal_delays_nothing() {
    let options = long_ttl().with_renew_every(Duration::from_millis(20)).with_request_timeout(TTL / 3);
    let fixture = Fixture::new(&options);
    fixture.faults.next(Operation::Renew, Fault::Hang, 1);
    let guard = fixture.take().await;
    // why: gives the renewal time to start and hang
    time::sleep(Duration::from_millis(100)).await;
    soon("a release while a renewal hangs", guard.release()).await.unwrap();
    assert_eq!(fixture.server.traces(&fixture.key), 0, "after the release nothing is left");
}

/// Failed renewals are retried before the deadline.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_survives_a_few_failed_renewals() {
    let fixture = Fixture::new(&short_ttl());
    for fault in [Fault::Error, Fault::LoseReply, Fault::Hang] {
        fixture.faults.next(Operation::Renew, fault, 1);
    }
    let guard = fixture.take().await;
    // why: several renewals must have failed by then
    time::sleep(Duration::from_millis(1_500)).await;
    assert!(guard.is_held(), "the lock must survive three failed renewals: {:?}", guard.loss_reason());
    guard.release().await.unwrap();
}

/// A release whose reply was lost fails as unavailable; the key is free and nothing else is freed.
#[tokio::test(flavor = "multi_thread")]
async fn a_release_whose_reply_was_lost_frees_once() {
    let fixture = Fixture::new(&long_ttl());
    let guard = fixture.take().await;
    fixture.faults.next(Operation::Release, Fault::LoseReply, 1);
    fixture.faults.next(Operation::Undo, Fault::Delay(REQUEST_TIMEOUT / 3), 1);
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let next = fixture.take().await;
    fixture.close().await;
    next.verify().await.expect("retrying the release must not affect the next lock");
    next.release().await.unwrap();
}

/// A leader that loses its lock during an outage leads again afterwards. The outage is logged once.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_leads_again_after_an_outage() {
    log::capture();
    let fixture = Fixture::new(&short_ttl());
    let mut terms = 0;
    let work = |term| {
        terms += 1;
        let has_lost = terms > 1;
        if !has_lost {
            fixture.faults.next(Operation::Renew, Fault::Error, usize::MAX);
            // These failures last longer than the TTL, so `lock` gives up.
            fixture.faults.next(Operation::Acquire, Fault::Error, 30);
        }
        async move { if has_lost { term } else { future::pending().await } }
    };
    let locker = fixture.locker.retrying(Backoff::new(Duration::from_millis(1), REQUEST_TIMEOUT).unwrap());
    let result = soon("the end of the outage", locker.lead("scheduler", work)).await;
    let term = result.expect("transient errors are retried");
    assert!(term.fencing_token().get() > 1, "the second term must have a new lock: {term:?}");
    let mut lines = log::warnings_containing("scheduler");
    lines.retain(|line| line.contains("retrying"));
    assert_eq!(lines.len(), 1, "an outage is logged once, however many attempts fail: {lines:?}");
}

/// A long wait behind a guard of the same locker is logged, but not as a warning, because another task may own it.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_locked_twice_is_logged() {
    log::capture();
    let locker = memory(&MemoryServer::default(), &short_ttl());
    let first = locker.lock("twice").await.unwrap();
    let second = lock_conformance::wait(&locker, "twice");
    becomes("a hint", true, || Ok(!log::lines_containing("twice").is_empty())).await;
    assert!(!log::warnings_containing("twice").concat().contains("reentrant"));
    assert!(!second.is_finished(), "the key must still be held: {:?}", first.loss_reason());
}
