//! Rate-limits repeated warnings.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use crate::util::clock::BootInstant;

/// After this long without a failure, the next one is logged as a warning again. Successes don't reset the throttle,
/// because only one of several servers may be down.
const QUIET_PERIOD: Duration = Duration::from_secs(60);

/// The time of the last failure of one kind, in nanoseconds of a [`BootInstant`], or zero before the first failure.
#[derive(Debug, Default)]
pub struct LogThrottle(AtomicU64);

impl LogThrottle {
    /// Records a failure, and returns whether it is the first of a series.
    pub fn should_warn(&self) -> bool {
        self.should_warn_at(BootInstant::now().as_nanos())
    }

    fn should_warn_at(&self, now: u64) -> bool {
        let last = self.0.swap(now, Ordering::Relaxed);
        last == 0 || u128::from(now.saturating_sub(last)) > QUIET_PERIOD.as_nanos()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_failure_of_a_series_warns() {
        let throttle = LogThrottle::default();
        let second = 1_000_000_000;
        assert!(throttle.should_warn_at(second));
        assert!((1..=600).all(|tenth| !throttle.should_warn_at(second + tenth * second / 10)));
        assert!(throttle.should_warn_at(122 * second), "a minute has passed since the last one");
    }
}
