//! What a load noted, and what follows from it.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// One acquire and release, in nanoseconds of the clock that all processes share. Peers write the four numbers alone.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Turn {
    /// Before the call to acquire.
    pub(crate) asked: u64,
    /// When the guard was there.
    pub(crate) acquired: u64,
    /// Before the call to release.
    pub(crate) leaving: u64,
    /// When that had returned.
    pub(crate) left: u64,
}

/// All that the tasks of a load noted.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Record {
    /// The turns of each task, in their order.
    pub(crate) turns: Vec<Vec<Turn>>,
    /// When it began to count, and when it ended to.
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// What the client's process computed between them.
    pub(crate) cpu: Duration,
    /// How many pairs a turn stands for.
    pub(crate) batch: u32,
    /// Whether all wanted one key.
    pub(crate) contended: bool,
}

/// What one load came to; times in nanoseconds.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// How long it was measured.
    pub(crate) seconds: f64,
    /// How many pairs of acquire and release were completed.
    pub(crate) pairs: u64,
    /// From the call to acquire to the guard.
    pub(crate) acquire: Histogram<u64>,
    /// An acquire and its release without the hold between them.
    pub(crate) pair: Histogram<u64>,
    /// From the call to release to the guard of who waited next.
    pub(crate) handover: Histogram<u64>,
    /// The pairs of each task.
    pub(crate) shares: Vec<u64>,
    /// How often somebody acquired while another had not begun to release.
    pub(crate) overlaps: u64,
    /// What the client computed, in seconds.
    pub(crate) cpu: f64,
    /// What the servers received meanwhile, if they count it.
    pub(crate) requests: Option<u64>,
    /// How many connections were used, if the servers tell it.
    pub(crate) connections: Option<u64>,
}

/// Returns an empty histogram of durations: two digits of precision, which is finer than what two runs agree on.
pub(crate) fn durations() -> Histogram<u64> {
    const LONGEST: u64 = 3_600_000_000_000;
    Histogram::new_with_bounds(1, LONGEST, 2).expect("the bounds are constants")
}

impl Record {
    /// Puts several processes together that ran at the same time.
    pub(crate) fn merged(records: Vec<Self>) -> Option<Self> {
        let start = records.iter().map(|record| record.start).max()?;
        let end = records.iter().map(|record| record.end).min()?;
        let cpu = records.iter().map(|record| record.cpu).sum();
        let (batch, contended) = (records[0].batch, records[0].contended);
        let turns = records.into_iter().flat_map(|record| record.turns).collect();
        Some(Self { turns, start, end, cpu, batch, contended })
    }

    /// Counts and sorts.
    pub(crate) fn sample(&self) -> Sample {
        let batch = u64::from(self.batch);
        let counts = |turn: &&Turn| (self.start..=self.end).contains(&turn.left);
        let counted: Vec<Vec<Turn>> =
            self.turns.iter().map(|turns| turns.iter().filter(counts).copied().collect()).collect();
        let (mut acquire, mut pair) = (durations(), durations());
        for turn in counted.iter().flatten() {
            let held = turn.leaving - turn.acquired;
            acquire.saturating_record((turn.acquired - turn.asked).max(1));
            pair.saturating_record(((turn.left - turn.asked - held) / batch).max(1));
        }
        let shares: Vec<_> = counted.iter().map(|turns| turns.len() as u64 * batch).collect();
        let (handover, overlaps) =
            if self.contended { handovers(counted.concat()) } else { (durations(), 0) };
        Sample {
            seconds: (self.end - self.start) as f64 / 1e9,
            pairs: shares.iter().sum(),
            acquire,
            pair,
            handover,
            shares,
            overlaps,
            cpu: self.cpu.as_secs_f64(),
            requests: None,
            connections: None,
        }
    }
}

/// From each call to release to the next guard, where its holder was waiting by then.
fn handovers(mut turns: Vec<Turn>) -> (Histogram<u64>, u64) {
    turns.sort_unstable_by_key(|turn| turn.acquired);
    let (mut handover, mut overlaps) = (durations(), 0);
    for two in turns.windows(2) {
        let [before, after] = two else { continue };
        if after.acquired < before.leaving {
            overlaps += 1;
        } else if after.asked < before.leaving {
            handover.saturating_record((after.acquired - before.leaving).max(1));
        }
    }
    (handover, overlaps)
}

#[cfg(test)]
mod tests {
    use super::Record;

    fn record(start: u64, end: u64, turns: &str) -> Record {
        let told = format!(
            r#"{{"turns":{turns},"start":{start},"end":{end},"cpu":{{"secs":0,"nanos":9}},"batch":1,"contended":true}}"#
        );
        serde_json::from_str(&told).unwrap()
    }

    #[test]
    fn handovers_and_overlaps_are_told_apart() {
        let sample = record(0, 100, "[[[0,10,20,30],[90,95,96,97]],[[5,24,40,50]]]").sample();
        assert_eq!((sample.handover.len(), sample.handover.max(), sample.overlaps), (1, 4, 0));
        assert_eq!((sample.pairs, sample.shares), (3, vec![2, 1]));
        assert_eq!(record(0, 100, "[[[0,10,20,30]],[[5,19,40,50]]]").sample().overlaps, 1);
    }

    #[test]
    fn only_the_time_counts_and_no_hold() {
        let sample = record(0, 100, "[[[0,10,60,70],[0,1,2,2000]]]").sample();
        assert_eq!((sample.pairs, sample.pair.max(), sample.acquire.max()), (1, 20, 10));
    }

    #[test]
    fn processes_count_while_all_ran() {
        let merged = Record::merged(vec![record(5, 90, "[[]]"), record(10, 100, "[[]]")]).unwrap();
        assert_eq!((merged.start, merged.end, merged.turns.len(), merged.cpu.as_nanos()), (10, 90, 2, 18));
    }
}
