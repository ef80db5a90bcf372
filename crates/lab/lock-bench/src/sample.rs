//! The raw timings of a run, and the statistics that are computed from them.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// The timestamps of one lock/unlock cycle, in nanoseconds of the system-wide monotonic clock. External programs write
/// them as an array of four numbers, in this order.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Timing {
    #[serde(rename = "asked")]
    pub(crate) acquire_started: u64,
    pub(crate) acquired: u64,
    #[serde(rename = "leaving")]
    pub(crate) release_started: u64,
    #[serde(rename = "left")]
    pub(crate) released: u64,
}

/// Everything that the tasks of one run recorded.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Record {
    /// Each task's timings, in chronological order.
    #[serde(rename = "turns")]
    pub(crate) timings: Vec<Vec<Timing>>,
    /// The start of the measured interval, after the warm-up.
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// The CPU time of the client process during the measured interval.
    pub(crate) cpu: Duration,
    /// The number of cycles that each timing covers.
    pub(crate) batch: u32,
    /// Whether all tasks competed for one key.
    pub(crate) contended: bool,
}

/// The statistics of one run. Histograms are in nanoseconds.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// The length of the measured interval.
    pub(crate) seconds: f64,
    /// The number of completed lock/unlock cycles.
    pub(crate) cycles: u64,
    /// The latency of an acquire.
    pub(crate) acquire: Histogram<u64>,
    /// The latency of an acquire plus its release, excluding the time for which the lock was held.
    pub(crate) cycle: Histogram<u64>,
    /// The time from the start of a release until the next waiter has the lock.
    pub(crate) handoff: Histogram<u64>,
    pub(crate) cycles_per_task: Vec<u64>,
    /// How many times a task acquired the lock before the previous holder had started to release it.
    pub(crate) overlaps: u64,
    /// The client's CPU time, in seconds.
    pub(crate) cpu: f64,
    /// The number of requests that the servers received, if they count them.
    pub(crate) requests: Option<u64>,
    /// The number of connections used, if the servers report it.
    pub(crate) connections: Option<u64>,
}

/// Returns an empty histogram of durations. Its two significant digits are finer than the noise between two runs.
pub(crate) fn duration_histogram() -> Histogram<u64> {
    const MAX_NANOS: u64 = 3_600_000_000_000;
    Histogram::new_with_bounds(1, MAX_NANOS, 2).expect("the bounds are constants")
}

impl Record {
    /// Merges the records of processes that ran concurrently.
    pub(crate) fn merged(records: Vec<Self>) -> Option<Self> {
        let start = records.iter().map(|record| record.start).max()?;
        let end = records.iter().map(|record| record.end).min()?;
        let cpu = records.iter().map(|record| record.cpu).sum();
        let Self { batch, contended, .. } = records[0];
        let timings = records.into_iter().flat_map(|record| record.timings).collect();
        Some(Self { timings, start, end, cpu, batch, contended })
    }

    /// Computes the statistics of the cycles that finished within the measured interval.
    pub(crate) fn sample(&self) -> Sample {
        let batch = u64::from(self.batch);
        let is_measured = |timing: &&Timing| (self.start..=self.end).contains(&timing.released);
        let measured: Vec<Vec<Timing>> = self
            .timings
            .iter()
            .map(|timings| timings.iter().filter(is_measured).copied().collect())
            .collect();
        let mut acquire = duration_histogram();
        let mut cycle = duration_histogram();
        for timing in measured.iter().flatten() {
            let held = timing.release_started - timing.acquired;
            acquire.saturating_record((timing.acquired - timing.acquire_started).max(1));
            cycle.saturating_record(((timing.released - timing.acquire_started - held) / batch).max(1));
        }
        let cycles_per_task: Vec<_> = measured.iter().map(|timings| timings.len() as u64 * batch).collect();
        let (handoff, overlaps) =
            if self.contended { handoffs(measured.concat()) } else { (duration_histogram(), 0) };
        Sample {
            seconds: (self.end - self.start) as f64 / 1e9,
            cycles: cycles_per_task.iter().sum(),
            acquire,
            cycle,
            handoff,
            cycles_per_task,
            overlaps,
            cpu: self.cpu.as_secs_f64(),
            requests: None,
            connections: None,
        }
    }
}

/// Returns the handoff latencies and the number of overlaps. A change of holder only counts as a handoff if the next
/// holder was already waiting when the release started.
fn handoffs(mut timings: Vec<Timing>) -> (Histogram<u64>, u64) {
    timings.sort_unstable_by_key(|timing| timing.acquired);
    let mut handoff = duration_histogram();
    let mut overlaps = 0;
    for window in timings.windows(2) {
        let [previous, next] = window else { continue };
        if next.acquired < previous.release_started {
            overlaps += 1;
        } else if next.acquire_started < previous.release_started {
            handoff.saturating_record((next.acquired - previous.release_started).max(1));
        }
    }
    (handoff, overlaps)
}

#[cfg(test)]
mod tests {
    use super::Record;

    fn record(start: u64, end: u64, tasks: &str) -> Record {
        let json = format!(
            r#"{{"turns":{tasks},"start":{start},"end":{end},"cpu":{{"secs":0,"nanos":9}},"batch":1,"contended":true}}"#
        );
        serde_json::from_str(&json).unwrap()
    }

    #[test]
    fn handoffs_are_distinguished_from_overlaps() {
        let sample = record(0, 100, "[[[0,10,20,30],[90,95,96,97]],[[5,24,40,50]]]").sample();
        assert_eq!((sample.handoff.len(), sample.handoff.max(), sample.overlaps), (1, 4, 0));
        assert_eq!((sample.cycles, sample.cycles_per_task), (3, vec![2, 1]));
        assert_eq!(record(0, 100, "[[[0,10,20,30]],[[5,19,40,50]]]").sample().overlaps, 1);
    }

    #[test]
    fn sample_excludes_hold_time_and_late_cycles() {
        let sample = record(0, 100, "[[[0,10,60,70],[0,1,2,2000]]]").sample();
        assert_eq!((sample.cycles, sample.cycle.max(), sample.acquire.max()), (1, 20, 10));
    }

    #[test]
    fn merged_record_covers_the_interval_in_which_all_processes_ran() {
        let merged = Record::merged(vec![record(5, 90, "[[]]"), record(10, 100, "[[]]")]).unwrap();
        assert_eq!((merged.start, merged.end, merged.timings.len(), merged.cpu.as_nanos()), (10, 90, 2, 18));
    }
}
