//! Records how close each lock in a session came to expiring before it was renewed.

use std::time::Duration;

use crate::util::{clock::BootInstant, mutex::Mutex};

/// Tracks the minimum time that remained at a session's renewals, since any given instant.
///
/// A session outlives its locks. The minimum over its whole life would include renewals from long before a lock was
/// acquired, so each lock queries the renewals since its own start. A sample is discarded once a later one is at least
/// as small. Because the samples vary randomly, only a few are ever stored.
#[derive(Default)]
pub(crate) struct MinRemaining(Mutex<Vec<(BootInstant, Duration)>>);

impl MinRemaining {
    pub(crate) fn record(&self, remaining: Duration) {
        let mut minima = self.0.lock();
        while minima.last().is_some_and(|(_, earlier)| *earlier >= remaining) {
            minima.pop();
        }
        minima.push((BootInstant::now(), remaining));
    }

    /// Returns the minimum time that remained at any renewal since `start`, or `None` if there was none.
    pub(crate) fn since(&self, start: BootInstant) -> Option<Duration> {
        self.0.lock().iter().find(|(at, _)| *at >= start).map(|(_, remaining)| *remaining)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_only_covers_renewals_since_the_given_start() {
        let min_remaining = MinRemaining::default();
        assert_eq!(min_remaining.since(BootInstant::now()), None);
        let samples = [7, 2, 5, 6, 4, 8, 9, 9].map(Duration::from_secs);
        let starts = samples.map(|remaining| {
            let start = BootInstant::now();
            min_remaining.record(remaining);
            start
        });
        for (index, start) in starts.into_iter().enumerate() {
            assert_eq!(min_remaining.since(start), samples[index..].iter().min().copied(), "since {index}");
        }
        assert_eq!(min_remaining.since(BootInstant::now()), None);
        assert_eq!(min_remaining.0.lock().len(), 4, "2, 4, 8 and 9");
    }
}
