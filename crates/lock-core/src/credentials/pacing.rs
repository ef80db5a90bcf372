//! Spaces out the calls of a credential provider while they keep coming.
//!
//! A successful login doesn't reset the interval, because the server may still deny every request.

use std::time::Duration;

use crate::util::clock::BootInstant;

/// How many calls in a row have the shortest interval. An ordinary rotation needs no more.
const BURST: i32 = 4;

/// With this factor, the interval is about a quarter of the time since the first call. It therefore stays short for as
/// long as a lease can still be saved.
const GROWTH: f64 = 1.25;

const MAX_INTERVAL: Duration = Duration::from_secs(4);

/// After this long without a call, the interval starts over.
const RESET_AFTER: Duration = Duration::from_secs(15);

pub(super) struct Pacing {
    min_interval: Duration,
    interval: Duration,
    calls: i32,
    last_call: Option<BootInstant>,
}

impl Pacing {
    pub(super) fn new(min_interval: Duration) -> Self {
        Self { min_interval, interval: min_interval, calls: 0, last_call: None }
    }

    pub(super) fn interval(&self, now: BootInstant) -> Duration {
        if self.is_reset(now) { self.min_interval } else { self.interval }
    }

    pub(super) fn record_call(&mut self, now: BootInstant) {
        self.calls = if self.is_reset(now) { 1 } else { self.calls.saturating_add(1) };
        self.last_call = Some(now);
        let factor = GROWTH.powi(self.calls - BURST).min(MAX_INTERVAL.div_duration_f64(self.min_interval));
        self.interval = self.min_interval.mul_f64((factor * rand::random_range(0.8..=1.0)).max(1.0));
    }

    fn is_reset(&self, now: BootInstant) -> bool {
        self.last_call.is_none_or(|last| now.since(last) > RESET_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_slowly_and_starts_over() {
        let (min, start) = (Duration::from_millis(250), BootInstant::now());
        let (mut pacing, mut now) = (Pacing::new(min), start);
        for _ in 0..10_000 {
            pacing.record_call(now);
            assert!(pacing.interval(now) <= (now.since(start) / 3).clamp(min, MAX_INTERVAL));
            now = now.after(pacing.interval(now));
        }
        assert!(pacing.interval(now) > MAX_INTERVAL / 2);
        now = now.after(RESET_AFTER);
        pacing.record_call(now);
        assert_eq!(pacing.interval(now), min);
    }
}
