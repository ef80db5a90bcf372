//! An open-loop workload. As in a real service, callers arrive at a fixed rate even if earlier ones are still waiting.

use std::{
    fmt,
    sync::{Arc, LazyLock},
    time::Duration,
};

use hdrhistogram::Histogram;
use lock_local::{AnyLocker, OptionalExt};
use rand::RngExt as _;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{load::key_name, sample::duration_histogram};

/// A caller that waits longer than this for a lock counts as failed.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fewer failures than this may be a coincidence, so they never stop a run.
const MIN_FAILURES_TO_STOP: u64 = 5;

/// How many seconds' worth of callers can be in flight. Beyond that, they are arriving faster than they are served.
const BACKLOG_SECONDS: f64 = 2.0;

/// A workload and its limits.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    /// Locks per second, capped at `--max-rate`.
    pub(crate) rate: f64,
    /// How long each lock is held.
    pub(crate) hold: Duration,
    /// The number of distinct keys.
    pub(crate) keys: usize,
    /// The fraction of acquires that use the single hot key. The rest use random keys.
    pub(crate) hot_fraction: f64,
    /// How long new callers keep arriving.
    pub(crate) duration: Duration,
    /// The run stops early if more than this fraction of the callers fails.
    pub(crate) max_error_rate: f64,
}

impl Workload {
    /// Returns how many times per second the busiest key is locked.
    pub(crate) fn busiest_key_rate(&self) -> f64 {
        self.rate * (self.hot_fraction + (1.0 - self.hot_fraction) / self.keys as f64)
    }

    fn key(&self) -> &'static str {
        let mut random = rand::rng();
        key_name(if random.random::<f64>() < self.hot_fraction {
            0
        } else {
            random.random_range(0..self.keys)
        })
    }

    fn max_in_flight(&self) -> usize {
        const MIN: usize = 64;
        ((self.rate * BACKLOG_SECONDS) as usize).max(MIN)
    }
}

/// The statistics of one run of a workload.
#[derive(Clone, Debug)]
pub(crate) struct Stats {
    /// The number of callers that arrived.
    pub(crate) started: u64,
    /// The number of callers that acquired and released their lock.
    pub(crate) succeeded: u64,
    /// The number of callers that got an error or timed out.
    pub(crate) failed: u64,
    /// The time from a caller's scheduled arrival until it had the lock, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
    /// How long the run took.
    pub(crate) elapsed: Duration,
    /// Why the run stopped early, if it did.
    pub(crate) stop_reason: Option<String>,
}

impl Stats {
    /// Returns whether all callers were served, apart from the few failures that the workload allows.
    pub(crate) fn keeps_up(&self) -> bool {
        self.stop_reason.is_none() && self.succeeded > 0
    }

    /// Returns the number of successful callers per second.
    pub(crate) fn rate(&self) -> f64 {
        self.succeeded as f64 / self.elapsed.as_secs_f64()
    }

    fn record(&mut self, outcome: Outcome, max_error_rate: f64) {
        match outcome {
            Ok(waited) => {
                self.succeeded += 1;
                self.latency.saturating_record(u64::try_from(waited.as_nanos()).unwrap_or(u64::MAX).max(1));
            }
            Err(reason) => {
                self.failed += 1;
                let finished = self.succeeded + self.failed;
                if self.stop_reason.is_none()
                    && self.failed >= MIN_FAILURES_TO_STOP
                    && self.failed as f64 > max_error_rate * finished as f64
                {
                    self.stop_reason =
                        Some(format!("{} of {finished} failed; last error: {reason}", self.failed));
                }
            }
        }
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} started, {} succeeded, {} failed", self.started, self.succeeded, self.failed)
    }
}

/// How long a caller waited, or why it failed.
type Outcome = Result<Duration, Arc<str>>;

/// Runs `workload` on `locker`, and calls `on_progress` periodically. Stops early if too many callers fail, or if they
/// arrive faster than they are served.
pub(crate) async fn drive(locker: &AnyLocker, workload: &Workload, on_progress: impl Fn(&Stats)) -> Stats {
    let mut stats = Stats {
        started: 0,
        succeeded: 0,
        failed: 0,
        latency: duration_histogram(),
        elapsed: Duration::ZERO,
        stop_reason: None,
    };
    let start = Instant::now();
    let mut callers = JoinSet::new();
    let end = start + workload.duration;
    let interval = Duration::from_secs_f64(1.0 / workload.rate);
    let mut next_arrival = start;
    while next_arrival < end && stats.stop_reason.is_none() {
        tokio::select! {
            Some(outcome) = callers.join_next() => {
                stats.record(outcome.expect("no caller panics"), workload.max_error_rate);
                continue;
            }
            () = sleep_until(next_arrival) => {}
        }
        if callers.len() >= workload.max_in_flight() {
            // Waiting callers retry their errors, so only a single attempt can tell an outage from a slow backend.
            let waiting = callers.len();
            let reason = match locker.try_lock(workload.key()).await.optional() {
                Ok(_) => format!(
                    "the backend cannot keep up: {waiting} callers are waiting, a backlog of at least \
                     {BACKLOG_SECONDS} s"
                ),
                Err(error) => {
                    stats.failed += 1;
                    format!("{waiting} callers are waiting, and a new attempt failed; last error: {error}")
                }
            };
            stats.stop_reason = Some(reason);
            break;
        }
        callers.spawn(lock_once(locker.clone(), workload.key(), workload.hold, next_arrival));
        stats.started += 1;
        if stats.started.is_multiple_of(64) {
            on_progress(&stats);
        }
        next_arrival += interval;
    }
    let deadline =
        Instant::now() + if stats.stop_reason.is_some() { Duration::ZERO } else { ACQUIRE_TIMEOUT };
    while let Ok(Some(outcome)) = tokio::time::timeout_at(deadline, callers.join_next()).await {
        stats.record(outcome.expect("no caller panics"), workload.max_error_rate);
    }
    stats.elapsed = start.elapsed();
    // Cancel the callers that are still waiting. The locker cleans up their acquires.
    callers.shutdown().await;
    stats
}

async fn lock_once(locker: AnyLocker, key: &'static str, hold: Duration, arrival: Instant) -> Outcome {
    static TIMED_OUT: LazyLock<Arc<str>> = LazyLock::new(|| "timed out after waiting 5 s for a lock".into());
    let to_message = |error: lock_local::Error| -> Arc<str> { error.to_string().into() };
    let guard = timeout(ACQUIRE_TIMEOUT, locker.lock(key)).await;
    let guard = guard.map_err(|_| Arc::clone(&TIMED_OUT))?.map_err(to_message)?;
    let waited = arrival.elapsed();
    sleep(hold).await;
    guard.release().await.map_err(to_message)?;
    Ok(waited)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lock_local::LocalLocker;

    use super::{Workload, drive};

    fn workload(rate: f64, hold: u64) -> Workload {
        let hold = Duration::from_millis(hold);
        let duration = Duration::from_millis(300);
        Workload { rate, hold, keys: 10, hot_fraction: 0.0, duration, max_error_rate: 0.01 }
    }

    #[tokio::test]
    async fn every_caller_succeeds_if_the_backend_keeps_up() {
        let stats = drive(&LocalLocker::new().into(), &workload(1000.0, 0), |_| {}).await;
        assert!(stats.keeps_up(), "{stats}");
        assert_eq!(stats.succeeded, stats.started);
        assert!((290..=300).contains(&stats.started), "{stats}");
    }

    #[tokio::test]
    async fn overload_stops_the_run_with_a_reason() {
        let workload = Workload { keys: 1, duration: Duration::from_secs(20), ..workload(2000.0, 50) };
        let stats = drive(&LocalLocker::new().into(), &workload, |_| {}).await;
        assert!(stats.stop_reason.unwrap().contains("cannot keep up"));
    }

    #[tokio::test]
    async fn too_many_failures_stop_the_run() {
        let locks = LocalLocker::new();
        locks.close().await;
        let stats = drive(&locks.into(), &workload(1000.0, 0), |_| {}).await;
        assert!(!stats.keeps_up() && stats.failed < 100, "{stats}");
        assert!(stats.stop_reason.unwrap().contains("failed; last error: "));
    }

    #[test]
    fn the_busiest_key_is_the_hot_one() {
        let workload = Workload { hot_fraction: 0.5, ..workload(1000.0, 0) };
        assert!((workload.busiest_key_rate() - 550.0).abs() < 1e-9);
    }
}
