//! The events that an observer receives when locks are awaited, cancelled, released, dropped and lost.

use std::mem;

use futures_util::FutureExt;
use lock_core::{
    AnyLocker, LossReason, OptionalExt,
    observe::{AcquireEnd, AcquireOutcome, HoldEnd, HoldOutcome, Observer},
};
use parking_lot::Mutex;

use super::*;

mod calls;

const KEY: &str = "orders/42";
const TTL: Duration = Duration::from_secs(5);
const DELAY: Duration = Duration::from_millis(60);

/// An observer that records its events.
#[derive(Default)]
struct Log(Mutex<Vec<Event>>);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    AcquireStarted,
    AcquireEnded(AcquireOutcome, Duration),
    HoldEnded(HoldOutcome, Duration, Option<Duration>),
}

impl Log {
    /// Compares the events since the last call with a comma-separated list. A `+` after an event means that its
    /// duration must be at least `DELAY`.
    #[track_caller]
    fn assert_events(&self, expected: &str) {
        let events = mem::take(&mut *self.0.lock()).into_iter().map(|event| match event {
            Event::AcquireStarted => ("started".to_owned(), Duration::ZERO),
            Event::AcquireEnded(AcquireOutcome::Acquired(_), time) => ("acquired".to_owned(), time),
            Event::AcquireEnded(outcome, time) => (format!("{outcome:?}"), time),
            Event::HoldEnded(outcome, time, _) => (format!("{outcome:?}"), time),
        });
        let events: Vec<_> = events.collect();
        let names = expected.split(", ").filter(|name| !name.is_empty());
        let is_match = names.clone().count() == events.len()
            && names.zip(&events).all(|(name, (actual, time))| match name.strip_suffix('+') {
                Some(name) => name == actual && *time >= DELAY,
                None => name == actual,
            });
        assert!(is_match, "expected {expected:?}, got {events:?}");
    }
}

impl Observer for Log {
    fn acquire_began(&self, key: &Key) {
        assert_eq!(key.as_str(), KEY);
        self.0.lock().push(Event::AcquireStarted);
    }

    fn acquire_ended(&self, acquire: &AcquireEnd<'_>) {
        assert_eq!(acquire.key.as_str(), KEY);
        self.0.lock().push(Event::AcquireEnded(acquire.outcome, acquire.duration));
    }

    fn hold_ended(&self, hold: &HoldEnd<'_>) {
        assert_eq!(hold.key.as_str(), KEY);
        self.0.lock().push(Event::HoldEnded(hold.outcome, hold.duration, hold.least_remaining));
    }
}

/// A server with three clients. `plain` has no observer, `observed` reports to `log`, and `faulty` reports to `log` and
/// suffers `faults`.
struct Fixture {
    server: MemoryServer,
    log: Arc<Log>,
    plain: Memory,
    observed: AnyLocker,
    faults: Faults,
    faulty: Faulty,
}

impl Fixture {
    fn new(options: &Options) -> Self {
        let server = MemoryServer::default();
        let log = Arc::<Log>::default();
        let faults = Faults::default();
        let (plain, observed) = (memory(&server, options), memory(&server, options));
        let observed = AnyLocker::new(observed.observed(Arc::clone(&log)));
        let faulty = faulty(&server, &faults, options).observed(Arc::clone(&log));
        Self { server, log, plain, observed, faults, faulty }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn releases_and_dropped_guards_are_reported() {
    let Fixture { observed, log, .. } = Fixture::new(&Options::default());
    let guard = observed.lock(KEY).await.unwrap();
    log.assert_events("started, acquired");
    time::sleep(DELAY).await; // why: the observer must report this duration
    guard.release().await.unwrap();
    log.assert_events("Released+");
    drop(observed.try_lock(KEY).await.unwrap());
    log.assert_events("started, acquired, Dropped");
    let guard = observed.lock(KEY).await.unwrap();
    drop(guard.release()); // The release is never polled, and continues in the background.
    log.assert_events("started, acquired, Dropped");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_is_one_acquire_however_it_ends() {
    let Fixture { observed, plain, log, .. } = Fixture::new(&Options::default());
    let other = plain.lock(KEY).await.unwrap();
    assert!(observed.try_lock(KEY).await.optional().unwrap().is_none());
    log.assert_events("started, Busy");
    assert!(observed.lock_timeout(KEY, DELAY).await.optional().unwrap().is_none());
    log.assert_events("started, Busy+");
    let mut waiting = Box::pin(observed.lock(KEY));
    assert!(waiting.as_mut().now_or_never().is_none(), "the key is held");
    time::timeout(DELAY, waiting).await.unwrap_err();
    log.assert_events("started, GivenUp+");
    drop(observed.lock(KEY)); // The future is never polled, so no acquire starts.
    log.assert_events("");
    let (waited, ()) = tokio::join!(observed.lock_timeout(KEY, Duration::from_secs(60)), async {
        time::sleep(2 * DELAY).await; // why: the observer must report this duration
        other.release().await.unwrap();
    });
    log.assert_events("started, acquired+");
    waited.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_is_reported_with_its_kind() {
    let Fixture { faulty, faults, log, .. } = Fixture::new(&Options::default());
    faults.next(Operation::Acquire, Fault::Error, 1);
    faulty.try_lock(KEY).await.optional().unwrap_err();
    log.assert_events("started, Failed(Unavailable)");
    let guard = faulty.try_lock(KEY).await.unwrap();
    faults.next(Operation::Release, Fault::Error, 1);
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Unavailable);
    log.assert_events("started, acquired, Dropped");
    faulty.close().await;
    faulty.try_lock(KEY).await.optional().unwrap_err();
    log.assert_events("started, Failed(Closed)");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_is_reported_once_when_it_is_first_detected() {
    let Fixture { observed, server, log, .. } = Fixture::new(&short_ttl());
    let key = Key::new(KEY).unwrap();
    let lost = HoldOutcome::Lost(LossReason::NotOwner);

    let guard = observed.lock(KEY).await.unwrap();
    server.forget(&key);
    guard.run(std::future::pending::<()>()).await.unwrap_err();
    log.assert_events(&format!("started, acquired, {lost:?}"));
    assert!(!guard.is_held());
    guard.release().await.unwrap_err();
    log.assert_events("");

    let guard = observed.lock(KEY).await.unwrap();
    server.forget(&key);
    guard.verify().await.unwrap_err();
    log.assert_events(&format!("started, acquired, {lost:?}"));
    drop(guard);

    let guard = observed.lock(KEY).await.unwrap();
    server.forget(&key);
    guard.release().await.unwrap_err();
    log.assert_events(&format!("started, acquired, {lost:?}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_minimum_remaining_time_at_a_renewal_is_reported() {
    let Fixture { faulty, faults, log, .. } = Fixture::new(&short_ttl().with_ttl(TTL));
    let guard = faulty.try_lock(KEY).await.unwrap();
    assert_eq!(guard.least_remaining(), None, "there was no renewal");
    becomes("a renewal", true, || Ok(guard.least_remaining().is_some())).await;
    let baseline = guard.least_remaining().unwrap();
    assert!(baseline < TTL, "less than the TTL of {TTL:?} must remain: {baseline:?}");
    // Each failure delays the renewal by 25 ms, and the first renewal may have been late itself.
    faults.next(Operation::Renew, Fault::Error, 8 + (TTL - baseline).as_millis() as usize / 25);
    let is_late = |least: Duration| least + Duration::from_millis(100) < baseline;
    becomes("a late renewal", true, || Ok(guard.least_remaining().is_some_and(is_late))).await;
    let after_failures = guard.least_remaining();
    guard.release().await.unwrap();
    let Some(Event::HoldEnded(HoldOutcome::Released, _, least)) = log.0.lock().pop() else {
        panic!("the last event must be the release")
    };
    assert!(least <= after_failures, "{least:?} was reported, but {after_failures:?} was seen earlier");
}

#[tokio::test]
async fn a_locker_that_can_only_try_is_observed_as_well() {
    let server = MemoryServer::default();
    let log = Arc::<Log>::default();
    let locker = memory(&server, &Options::default());
    let observed = AnyLocker::try_only(locker.observed(Arc::clone(&log)));
    let guard = observed.try_lock(KEY).await.unwrap();
    assert!(observed.try_lock(KEY).await.optional().unwrap().is_none());
    log.assert_events("started, acquired, started, Busy");
    let backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(5)).unwrap();
    let retrying = locker.retrying(backoff).observed(Arc::clone(&log));
    assert!(retrying.lock_timeout(KEY, DELAY).await.optional().unwrap().is_none());
    log.assert_events("started, Busy+");
    guard.release().await.unwrap();
}
