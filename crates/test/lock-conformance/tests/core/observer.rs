//! What an observer is told, of locks that are waited for, given up, released, dropped and lost.

use std::mem;

use futures_util::FutureExt;
use lock_core::{
    AcquireEnd, AcquireOutcome, AnyLocker, HoldEnd, HoldOutcome, LossReason, Observed, Observer,
};
use parking_lot::Mutex;

use super::*;

const KEY: &str = "orders/42";
const TTL: Duration = Duration::from_secs(5);
const A_WHILE: Duration = Duration::from_millis(60);

/// Keeps what it is told.
#[derive(Default)]
struct Log(Mutex<Vec<Told>>);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Told {
    Asks,
    Answered(AcquireOutcome, Duration),
    Ended(HoldOutcome, Duration, Option<Duration>),
}

impl Log {
    /// Checks what was told since the last call, in words. A time that must be a while or longer has a `+`.
    #[track_caller]
    fn has(&self, expected: &str) {
        let told = mem::take(&mut *self.0.lock()).into_iter().map(|told| match told {
            Told::Asks => ("asks".to_owned(), Duration::ZERO),
            Told::Answered(AcquireOutcome::Acquired(_), time) => ("acquired".to_owned(), time),
            Told::Answered(outcome, time) => (format!("{outcome:?}"), time),
            Told::Ended(outcome, time, _) => (format!("{outcome:?}"), time),
        });
        let told: Vec<_> = told.collect();
        let words = expected.split(", ").filter(|word| !word.is_empty());
        let is_told = words.clone().count() == told.len()
            && words.zip(&told).all(|(word, (told, time))| match word.strip_suffix('+') {
                Some(word) => word == told && *time >= A_WHILE,
                None => word == told,
            });
        assert!(is_told, "expected {expected:?}, was told {told:?}");
    }
}

impl Observer for Log {
    fn acquire_began(&self, key: &Key) {
        assert_eq!(key.as_str(), KEY);
        self.0.lock().push(Told::Asks);
    }

    fn acquire_ended(&self, acquire: &AcquireEnd<'_>) {
        assert_eq!(acquire.key.as_str(), KEY);
        self.0.lock().push(Told::Answered(acquire.outcome, acquire.duration));
    }

    fn hold_ended(&self, hold: &HoldEnd<'_>) {
        assert_eq!(hold.key.as_str(), KEY);
        self.0.lock().push(Told::Ended(hold.outcome, hold.duration, hold.least_remaining));
    }
}

/// A server with three clients: one that nobody observes, one that `log` hears of, and one that `log` hears of and that
/// has `faults`.
struct Scene {
    server: MemoryServer,
    log: Arc<Log>,
    plain: Memory,
    observed: AnyLocker,
    faults: Faults,
    faulty: Locker<Observed<Leased<FaultyStore>>>,
}

impl Scene {
    fn new(options: &Options) -> Self {
        let (server, log, faults) = (MemoryServer::default(), Arc::<Log>::default(), Faults::default());
        let (plain, observed) = (memory(&server, options), memory(&server, options));
        let observed = AnyLocker::new(observed.observed(Arc::clone(&log)));
        let faulty = faulty(&server, &faults, options).observed(Arc::clone(&log));
        Self { server, log, plain, observed, faults, faulty }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_ends_by_a_release_or_with_its_guard() {
    let Scene { observed, log, .. } = Scene::new(&Options::default());
    let guard = observed.lock(KEY).await.unwrap();
    log.has("asks, acquired");
    time::sleep(A_WHILE).await; // why: a time that is told
    guard.release().await.unwrap();
    log.has("Released+");
    drop(observed.try_lock(KEY).await.unwrap().unwrap());
    log.has("asks, acquired, Dropped");
    let guard = observed.lock(KEY).await.unwrap();
    drop(guard.release()); // It was never polled, and goes on in the background.
    log.has("asks, acquired, Dropped");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_is_one_acquire_however_it_ends() {
    let Scene { observed, plain, log, .. } = Scene::new(&Options::default());
    let other = plain.lock(KEY).await.unwrap();
    assert!(observed.try_lock(KEY).await.unwrap().is_none());
    log.has("asks, Busy");
    assert!(observed.try_lock_for(KEY, A_WHILE).await.unwrap().is_none());
    log.has("asks, Busy+");
    let mut waiting = Box::pin(observed.lock(KEY));
    assert!(waiting.as_mut().now_or_never().is_none(), "the key is held");
    time::timeout(A_WHILE, waiting).await.unwrap_err();
    log.has("asks, GivenUp+");
    drop(observed.lock(KEY)); // It was never polled, so nothing was asked.
    log.has("");
    let (waited, ()) = tokio::join!(observed.try_lock_for(KEY, Duration::from_secs(60)), async {
        time::sleep(2 * A_WHILE).await; // why: a time that is told
        other.release().await.unwrap();
    });
    log.has("asks, acquired+");
    waited.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_is_told_by_its_kind() {
    let Scene { faulty, faults, log, .. } = Scene::new(&Options::default());
    faults.next(Operation::Acquire, Fault::Error, 1);
    faulty.try_lock(KEY).await.unwrap_err();
    log.has("asks, Failed(Unavailable)");
    let guard = faulty.try_lock(KEY).await.unwrap().unwrap();
    faults.next(Operation::Release, Fault::Error, 1);
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Unavailable);
    log.has("asks, acquired, Dropped");
    faulty.close().await;
    faulty.try_lock(KEY).await.unwrap_err();
    log.has("asks, Failed(Closed)");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_is_told_once_by_the_first_who_notices() {
    let Scene { observed, server, log, .. } = Scene::new(&brief());
    let key = Key::new(KEY).unwrap();
    let lost = HoldOutcome::Lost(LossReason::NotOwner);

    let guard = observed.lock(KEY).await.unwrap();
    server.forget(&key);
    guard.run(std::future::pending::<()>()).await.unwrap_err();
    log.has(&format!("asks, acquired, {lost:?}"));
    assert!(!guard.is_held());
    guard.release().await.unwrap_err();
    log.has("");

    let guard = observed.lock(KEY).await.unwrap();
    server.forget(&key);
    guard.verify().await.unwrap_err();
    log.has(&format!("asks, acquired, {lost:?}"));
    drop(guard);

    let guard = observed.lock(KEY).await.unwrap();
    server.forget(&key);
    guard.release().await.unwrap_err();
    log.has(&format!("asks, acquired, {lost:?}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_least_that_was_left_at_a_renewal_is_told() {
    let Scene { faulty, faults, log, .. } = Scene::new(&brief().with_ttl(TTL));
    let guard = faulty.try_lock(KEY).await.unwrap().unwrap();
    assert_eq!(guard.least_remaining(), None, "there was no renewal");
    becomes("a renewal", true, || Ok(guard.least_remaining().is_some())).await;
    let calm = guard.least_remaining().unwrap();
    assert!(calm < TTL, "a lease of {TTL:?} has less than that left: {calm:?}");
    // Each failure delays the renewal by 25 ms, and the first renewal may have been late itself.
    faults.next(Operation::Renew, Fault::Error, 8 + (TTL - calm).as_millis() as usize / 25);
    let is_late = |least: Duration| least + Duration::from_millis(100) < calm;
    becomes("a late renewal", true, || Ok(guard.least_remaining().is_some_and(is_late))).await;
    let close = guard.least_remaining();
    guard.release().await.unwrap();
    let Some(Told::Ended(HoldOutcome::Released, _, least)) = log.0.lock().pop() else { panic!("it ends") };
    assert!(least <= close, "{least:?} was told, and {close:?} seen before");
}

#[tokio::test]
async fn a_locker_that_can_only_try_is_observed_as_well() {
    let (server, log) = (MemoryServer::default(), Arc::<Log>::default());
    let tries = memory(&server, &Options::default());
    let observed = AnyLocker::try_only(tries.observed(Arc::clone(&log)));
    let guard = observed.try_lock(KEY).await.unwrap().unwrap();
    assert!(observed.try_lock(KEY).await.unwrap().is_none());
    log.has("asks, acquired, asks, Busy");
    let backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(5)).unwrap();
    let patient = tries.retrying(backoff).observed(Arc::clone(&log));
    assert!(patient.try_lock_for(KEY, A_WHILE).await.unwrap().is_none());
    log.has("asks, Busy+");
    guard.release().await.unwrap();
}
