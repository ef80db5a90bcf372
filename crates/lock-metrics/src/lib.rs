#![doc = lock_core::__manual_links!()]
#![doc = include_str!("../README.md")]

mod names;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use lock_core::{
    Key,
    observe::{AcquireEnd, AcquireOutcome, HoldEnd, HoldOutcome, Observer},
};
use metrics::{Label, counter, gauge, histogram};

/// An [`Observer`] that records lock counts and durations through the [`metrics`] crate.
///
/// Install your recorder before you create this observer, or the metric descriptions will be lost.
///
/// # Examples
///
/// ```
/// use lock_local::LocalLocker;
/// use lock_metrics::LockMetrics;
///
/// // `orders/42` belongs to the class `orders`.
/// let metrics = LockMetrics::new().by_class(|key| key.split('/').next().unwrap_or(key));
/// let locks = LocalLocker::new().observed(metrics);
/// ```
#[doc(alias = "prometheus")]
pub struct LockMetrics {
    class: Option<Box<Class>>,
}

type Class = dyn Fn(&str) -> &str + Send + Sync;

impl LockMetrics {
    /// Creates an observer whose metrics have no per-key labels.
    #[must_use]
    pub fn new() -> Self {
        names::describe();
        Self { class: None }
    }

    /// Adds a `class` label to every metric, whose value the function computes from the key. For a semaphore, the
    /// function receives its name.
    ///
    /// Keep the number of classes small, because each one's time series exist until the process exits.
    #[must_use]
    pub fn by_class(self, class: impl Fn(&str) -> &str + Send + Sync + 'static) -> Self {
        Self { class: Some(Box::new(class)) }
    }

    fn class<'a>(&self, key: &'a Key) -> Option<&'a str> {
        self.class.as_ref().map(|class| class(key.as_str()))
    }

    /// Only shared locks have a `mode` label.
    fn labels(&self, key: &Key, is_shared: bool, other: Option<(&'static str, &'static str)>) -> Vec<Label> {
        let class = self.class(key).map(|class| Label::new("class", class.to_owned()));
        let fixed = is_shared.then_some(("mode", "shared")).into_iter().chain(other);
        class.into_iter().chain(fixed.map(|(name, value)| Label::from_static_parts(name, value))).collect()
    }

    /// Changes a gauge by `delta`.
    ///
    /// An exporter may drop an idle gauge, which would then restart from zero. The counts are therefore stored here,
    /// for all lockers in the process.
    fn count(&self, gauge: &'static str, key: &Key, is_shared: bool, delta: i32) {
        /// The name of a gauge, the class of a key, and whether the lock is shared.
        type Series = (&'static str, Option<String>, bool);
        static COUNTS: Mutex<BTreeMap<Series, i32>> = Mutex::new(BTreeMap::new());

        let class = self.class(key).map(str::to_owned);
        let series = gauge!(gauge, self.labels(key, is_shared, None));
        let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry((gauge, class, is_shared)).or_default();
        *count += delta;
        // Set this while the mutex is held, so that the newest count is set last.
        series.set(*count);
    }
}

impl Observer for LockMetrics {
    fn acquire_began(&self, key: &Key) {
        // Readers and writers are counted together, because this event has no mode.
        self.count(names::WAITING, key, false, 1);
    }

    fn acquire_ended(&self, acquire: &AcquireEnd<'_>) {
        let AcquireEnd { key, is_shared, duration, outcome, count, .. } = acquire;
        self.count(names::WAITING, key, false, -1);
        let outcome_label = ("outcome", names::outcome(*outcome));
        histogram!(names::ACQUIRE_DURATION, self.labels(key, *is_shared, Some(outcome_label)))
            .record(*duration);
        if let AcquireOutcome::Acquired(_) = outcome {
            self.count(names::HELD, key, *is_shared, i32::try_from(*count).unwrap_or(i32::MAX));
            // Initialize the counters. Prometheus sees no increase in one that starts at 1, so no alert would fire.
            for reason in names::LOSS_REASONS {
                counter!(names::LOST, self.labels(key, *is_shared, Some(("reason", reason)))).increment(0);
            }
        }
    }

    fn hold_ended(&self, hold: &HoldEnd<'_>) {
        let HoldEnd { key, is_shared, duration, outcome, least_remaining, .. } = hold;
        self.count(names::HELD, key, *is_shared, -1);
        let outcome_label = ("end", names::hold_outcome(*outcome));
        histogram!(names::HOLD_DURATION, self.labels(key, *is_shared, Some(outcome_label))).record(*duration);
        if let Some(remaining) = least_remaining {
            histogram!(names::LEAST_REMAINING, self.labels(key, *is_shared, None)).record(*remaining);
        }
        if let HoldOutcome::Detached(valid_for) = outcome {
            gauge!(names::DETACHED_UNTIL, self.labels(key, false, None)).set(unix_time() + *valid_for);
        }
        if let HoldOutcome::Lost(reason) = outcome {
            counter!(names::LOST, self.labels(key, *is_shared, Some(("reason", names::loss(*reason)))))
                .increment(1);
        }
    }

    fn run_done(&self, key: &Key) {
        gauge!(names::RUN_DONE, self.labels(key, false, None)).set(unix_time());
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Default for LockMetrics {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for LockMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockMetrics").field("by_class", &self.class.is_some()).finish_non_exhaustive()
    }
}
