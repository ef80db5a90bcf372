//! A call is one acquire, whatever attempts it is made of. `Log` also checks that no event has an internal key.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use lock_core::{
    Error, OptionalExt, Result, Run,
    backend::{Backend, RetryPolicy, WaitingBackend},
    inspect::Capabilities,
};
use tracing::{Instrument, Span};

use super::*;

/// The first attempt meets a recovery pause, and the second a crashed holder. Reading the run history always fails.
struct Troubled {
    locks: Memory,
    attempts: AtomicUsize,
}

fn troubled(log: &Arc<Log>) -> Locker<Troubled> {
    let locks = memory(&MemoryServer::default(), &Options::default());
    Locker::new(Troubled { locks, attempts: AtomicUsize::new(0) }).observed(Arc::clone(log))
}

impl Backend for Troubled {
    fn capabilities(&self) -> Capabilities {
        self.locks.capabilities()
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        match self.attempts.fetch_add(1, Relaxed) {
            0 => Err(Error::recovery_pause("the server has restarted", DELAY)),
            1 => Ok(None),
            _ => self.locks.try_lock(key).await.optional(),
        }
    }

    async fn close(&self) {}

    async fn read_record(&self, _: &Key) -> Result<Option<String>> {
        time::sleep(DELAY).await; // why: the observer must report this duration
        Err(Error::new(ErrorKind::Unavailable, "the server is down"))
    }

    fn takeover_in(&self, _: &Key) -> Option<Duration> {
        Some(DELAY)
    }

    fn retry_policy(&self) -> &RetryPolicy {
        self.locks.backend().retry_policy()
    }
}

impl WaitingBackend for Troubled {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        self.locks.lock(key).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_for_a_permit_is_one_acquire_however_it_ends() -> Result<()> {
    let Fixture { observed, plain, log, .. } = Fixture::new(&Options::default());
    let (permits, others) = (observed.permits(KEY, 2), plain.permits(KEY, 2).acquire_many(2).await?);
    assert!(permits.try_acquire().await.optional()?.is_none());
    assert!(permits.try_acquire_many(2).await.optional()?.is_none());
    log.assert_events("started, Busy, started, Busy");
    permits.acquire_timeout(DELAY).await.unwrap_err();
    assert!(observed.blocking().permits(KEY, 2).acquire_timeout(DELAY).optional()?.is_none());
    log.assert_events("started, Busy+, started, Busy+");
    time::timeout(2 * DELAY, permits.acquire()).await.unwrap_err();
    time::timeout(2 * DELAY, permits.acquire_many(2)).await.unwrap_err();
    log.assert_events("started, GivenUp+, started, GivenUp+");
    let (waited, released) = tokio::join!(permits.acquire_many(2), async {
        time::sleep(2 * DELAY).await; // why: the observer must report this duration
        others.release().await
    });
    log.assert_events("started, acquired+");
    released.and(waited)?.release().await?;
    log.assert_events("Released, Released");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_caller_of_a_semaphore_reports_an_outage() {
    let Fixture { observed, server, log, .. } = Fixture::new(&short_ttl());
    let permits = observed.permits(KEY, 2);
    server.pause();
    permits.try_acquire().await.optional().unwrap_err();
    log.assert_events("started, Failed(Unavailable)+");
    let _ = tokio::join!(permits.acquire(), permits.acquire_timeout(DELAY), permits.acquire_many(2));
    log.assert_events(&["started, ".repeat(3), "Failed(Unavailable)+, ".repeat(3)].concat());
}

#[tokio::test]
async fn a_permit_is_reported_in_the_span_of_its_caller() -> Result<()> {
    #[derive(Default)]
    struct Spans(Mutex<Vec<Span>>);

    impl Observer for Spans {
        fn acquire_ended(&self, _: &AcquireEnd<'_>) {
            self.0.lock().push(Span::current());
        }
    }

    let (plain, spans) = (memory(&MemoryServer::default(), &Options::default()), Arc::<Spans>::default());
    let (locks, span) = (plain.observed(Arc::clone(&spans)), tracing::info_span!("request"));
    assert!(!span.is_disabled());
    let (permits, other) = (locks.permits(KEY, 1), plain.permits(KEY, 1).acquire().await?);
    let (waited, released) =
        tokio::join!(biased; permits.acquire().instrument(span.clone()), other.release());
    released.and(waited)?.release().await?;
    span.in_scope(|| locks.blocking().permits(KEY, 1).acquire())?.release()?;
    let ids: Vec<_> = spans.0.lock().iter().map(Span::id).collect();
    assert_eq!(ids, [span.id(), span.id()]);
    Ok(())
}

#[tokio::test]
async fn a_recovery_pause_and_a_takeover_are_part_of_one_acquire() -> Result<()> {
    let log = Arc::<Log>::default();
    troubled(&log).try_lock(KEY).await?.release().await?;
    log.assert_events("started, acquired+, Released");
    troubled(&log).permits(KEY, 1).try_acquire().await?.release().await?;
    log.assert_events("started, acquired+, Released");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrapper_around_an_observed_locker_reports_one_acquire() -> Result<()> {
    let Fixture { observed, plain, log, .. } = Fixture::new(&Options::default());
    let backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(5))?;
    let secondary = memory(&MemoryServer::default(), &Options::default()).observed(Arc::clone(&log));
    for wrapper in [AnyLocker::new(observed.retrying(backoff)), observed.also_locking(secondary).into()] {
        let other = plain.lock(KEY).await?;
        assert!(wrapper.lock_timeout(KEY, DELAY).await.optional()?.is_none());
        log.assert_events("started, Busy+");
        other.release().await?;
        wrapper.lock(KEY).await?.release().await?;
        log.assert_events("started, acquired, Released");
    }
    Ok(())
}

#[tokio::test]
async fn a_second_observer_does_not_replace_the_first() -> Result<()> {
    let (Fixture { observed, log, .. }, second) = (Fixture::new(&Options::default()), Arc::<Log>::default());
    observed.observed(Arc::clone(&second)).lock_all([KEY]).await?.release().await?;
    log.assert_events("started, acquired, Released");
    second.assert_events("started, acquired, Released");
    observed.lock(KEY).await?.release().await?;
    second.assert_events("");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_reports_an_outage_while_it_keeps_trying() {
    let Fixture { observed, server, log, .. } = Fixture::new(&short_ttl());
    server.pause();
    let is_failure = |event: &Event| {
        matches!(event, Event::AcquireEnded(AcquireOutcome::Failed(ErrorKind::Unavailable), _))
    };
    tokio::select! {
        result = observed.lead(KEY, |_| async {}) => panic!("the server is down: {result:?}"),
        _ = becomes("a failure", true, || Ok(log.0.lock().iter().any(is_failure))) => {}
    }
}

#[tokio::test]
async fn a_job_that_fails_before_it_tries_the_lock_is_reported() {
    let log = Arc::<Log>::default();
    troubled(&log).once_timeout(KEY, &Run::named("1"), DELAY / 2).await.optional().unwrap_err();
    log.assert_events("started, Failed(Unavailable)+");
}

#[tokio::test]
async fn a_nested_call_is_reported_as_a_failure() {
    let Fixture { observed, log, .. } = Fixture::new(&Options::default());
    observed.with_lock(KEY, async |_| soon("the call", observed.lock(KEY)).await).await.unwrap_err();
    log.assert_events("started, acquired, started, Failed(InvalidInput), Released");
}
