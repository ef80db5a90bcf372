//! The results of a benchmark, from which both the JSON report and the tables are generated.

use std::{collections::BTreeMap, time::Duration};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::{
    sample::{Sample, duration_histogram},
    setup::Setup,
    subject::Role,
};

/// All results of a benchmark.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Report {
    /// The command line.
    pub(crate) command: String,
    /// The start time, in UTC.
    pub(crate) started: String,
    pub(crate) seconds: f64,
    pub(crate) machine: String,
    /// The versions of the servers.
    pub(crate) versions: BTreeMap<String, String>,
    /// What was not measured, and why.
    #[serde(rename = "absent")]
    pub(crate) skipped: Vec<Skipped>,
    pub(crate) loads: Vec<Load>,
    #[serde(rename = "burdens")]
    pub(crate) measurements: Vec<Measurement>,
    /// Failures outside of the loads, such as a server that did not start.
    pub(crate) failures: Vec<Failure>,
}

impl Report {
    /// Returns whether no measurement failed or was skipped.
    pub(crate) fn is_complete(&self) -> bool {
        self.failure_count() == 0 && self.skipped.is_empty()
    }

    /// Returns the number of failures, including those within loads.
    pub(crate) fn failure_count(&self) -> usize {
        self.failures.len() + self.loads.iter().map(|load| load.failures.len()).sum::<usize>()
    }
}

/// A measurement that failed.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Failure {
    pub(crate) name: String,
    pub(crate) error: String,
}

impl Failure {
    pub(crate) fn new(name: impl ToString, error: &anyhow::Error) -> Self {
        Self { name: name.to_string(), error: format!("{error:#}") }
    }
}

/// The result of a case that only measures our own lock, such as `held`, `idle`, `recovery` or `contest`.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Measurement {
    pub(crate) setup: Setup,
    /// For example, `1000 locks held by one client`.
    #[serde(rename = "what")]
    pub(crate) description: String,
    /// The measured values, by name.
    #[serde(rename = "figures")]
    pub(crate) metrics: BTreeMap<String, f64>,
}

/// A library or case that was not measured, and why.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(crate) struct Skipped {
    pub(crate) name: String,
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Case {
    /// One task locks and unlocks an uncontended key
    Uncontended,
    /// 1 to 1,024 tasks lock a new key in each cycle, with and without 1 ms of network delay
    Keys,
    /// 1 to 1,024 tasks each lock their own key repeatedly
    Reused,
    /// One task, while one of the Redlock servers is unresponsive
    Frozen,
    /// Many tasks compete for one key, and 16 of them also with 1 ms of network delay
    Handover,
    /// 16 tasks compete for one key, and each holds it for 1 ms
    Work,
    /// 16 lockers compete for one key, and each holds it for 10 ms
    Long,
    /// 64 new lockers connect to PostgreSQL or MySQL, and each acquires one key once
    Cold,
    /// 4 to 160 lockers compete for one key
    Fleet,
    /// The network round trips that one handoff takes, between lockers and within one
    Trips,
    /// The cost of holding many locks in one client
    Held,
    /// The cost of many idle waiters
    Idle,
    /// The time until the next client gets the lock after its holder is killed
    Recovery,
    /// 200 clients race for one key, and the losers give up
    Contest,
    /// 32 clients compete for 16 permits, with a round trip of 100 ms
    Permits,
    /// 16 readers use one key, with a shared lock and with an exclusive lock
    Readers,
    /// The bytes that PostgreSQL and MySQL write per cycle, with 1, 16 and 64 lockers on one key
    Writes,
    /// Redis with the recommended settings, Redis Cluster, a primary with replicas, and Redlock
    Failover,
}

impl Case {
    /// Returns whether the tasks repeatedly wait for the same key.
    pub(crate) fn is_contended(self) -> bool {
        matches!(self, Self::Handover | Self::Work | Self::Long | Self::Fleet)
    }

    /// Returns how long a task holds the lock, unless it releases it immediately.
    pub(crate) fn hold(self) -> Option<Duration> {
        match self {
            Self::Work => Some(Duration::from_millis(1)),
            Self::Long => Some(Duration::from_millis(10)),
            _ => None,
        }
    }
}

/// How tasks are assigned to clients.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Clients {
    /// All tasks share one client
    Shared,
    /// Each task has its own client and connections, in one process
    Each,
    /// Each task is a separate process
    Processes,
}

/// The results of all subjects of a setup in one scenario.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Load {
    pub(crate) setup: Setup,
    pub(crate) case: Case,
    pub(crate) tasks: usize,
    pub(crate) clients: Clients,
    /// The delay that proxies added to each request, or `None` if clients connected directly.
    pub(crate) delay_ms: Option<u64>,
    pub(crate) rows: Vec<Row>,
    /// The subjects that failed under this load. They are not in `rows`.
    pub(crate) failures: Vec<Failure>,
}

/// The results of one subject.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// Lock/unlock cycles per second.
    pub(crate) rate: Quartiles,
    /// This subject's rate divided by the bare protocol's.
    #[serde(rename = "to_floor")]
    pub(crate) to_bare: Option<Quartiles>,
    /// Our lock's rate divided by this subject's.
    pub(crate) ours_to_this: Option<Quartiles>,
    /// The latency of an acquire.
    pub(crate) acquire: Latency,
    /// The latency of an acquire plus its release.
    #[serde(rename = "pair")]
    pub(crate) cycle: Latency,
    /// The time from the start of a release until the next waiter has the lock.
    #[serde(rename = "handover")]
    pub(crate) handoff: Option<Latency>,
    /// The median handoff divided by our lock's median uncontended cycle. In the `frozen` case, it is the median cycle
    /// divided by the median cycle with all servers running.
    #[serde(rename = "to_alone")]
    pub(crate) to_uncontended: Option<Quartiles>,
    /// Under contention, this subject's rate divided by its own rate with a single task.
    pub(crate) to_one_task: Option<Quartiles>,
    /// The most acquisitions by any task divided by the fewest, in the median round. Zero counts as one.
    #[serde(rename = "spread")]
    pub(crate) unfairness: Option<f64>,
    /// The number of requests that the servers received per cycle.
    pub(crate) requests: Option<f64>,
    /// The peak number of connections used. It is only measured on PostgreSQL and MySQL, where they are scarce.
    pub(crate) connections: Option<u64>,
    /// The client's CPU time per cycle, in microseconds.
    pub(crate) cpu_us: f64,
    /// How many times two tasks held a key concurrently.
    pub(crate) overlaps: u64,
}

/// A distribution, in microseconds.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) max: f64,
}

impl Latency {
    /// Summarizes a histogram of nanoseconds. Returns `None` if it is empty.
    pub(crate) fn of(histogram: &Histogram<u64>) -> Option<Self> {
        let at = |quantile| histogram.value_at_quantile(quantile) as f64 / 1e3;
        let max = histogram.max() as f64 / 1e3;
        (!histogram.is_empty()).then(|| Self { p50: at(0.5), p99: at(0.99), p999: at(0.999), max })
    }
}

/// The 25th, 50th and 75th percentiles of a set of values.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct Quartiles {
    pub(crate) low: f64,
    pub(crate) median: f64,
    pub(crate) high: f64,
}

impl Quartiles {
    /// Returns the linearly interpolated quartiles of the finite `values`, or `None` if there are none.
    pub(crate) fn of(values: &[f64]) -> Option<Self> {
        let mut sorted: Vec<_> = values.iter().copied().filter(|value| value.is_finite()).collect();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len().checked_sub(1)?;
        let at = |quantile: f64| {
            let position = quantile * last as f64;
            let (below, above) = (sorted[position.floor() as usize], sorted[position.ceil() as usize]);
            below + (above - below) * position.fract()
        };
        Some(Self { low: at(0.25), median: at(0.5), high: at(0.75) })
    }

    /// Returns the quartiles of the per-round ratios. Noise in a round affects both values, so it cancels out.
    fn of_ratios(values: &[f64], base: &[f64]) -> Option<Self> {
        let ratios: Vec<_> = values.iter().zip(base).map(|(value, base)| value / base).collect();
        Self::of(&ratios)
    }
}

/// The samples of one subject, one per round.
pub(crate) struct Series {
    pub(crate) name: &'static str,
    pub(crate) role: Role,
    pub(crate) samples: Vec<Sample>,
}

impl Series {
    fn per_round(&self, select: impl Fn(&Sample) -> f64) -> Vec<f64> {
        self.samples.iter().map(select).collect()
    }

    fn rates(&self) -> Vec<f64> {
        self.per_round(|sample| sample.cycles as f64 / sample.seconds)
    }

    fn latency(&self, select: impl Fn(&Sample) -> &Histogram<u64>) -> Option<Latency> {
        let mut all = duration_histogram();
        self.samples.iter().for_each(|sample| all.add(select(sample)).expect("all have the same bounds"));
        Latency::of(&all)
    }

    /// Returns each round's median cycle latency, in nanoseconds.
    pub(crate) fn cycle_medians(&self) -> Vec<f64> {
        self.per_round(|sample| sample.cycle.value_at_quantile(0.5) as f64)
    }
}

/// Compares the subjects of one scenario with each other. A subject that never got the lock has no row.
///
/// `uncontended` has each round's median uncontended cycle. It is the baseline for handoffs, or for cycles if there
/// were no handoffs. Each subject's rate is also compared with its own rate in `one_task`.
pub(crate) fn compare(series: &[Series], uncontended: Option<&[f64]>, one_task: &[Series]) -> Vec<Row> {
    let rates_of = |role| series.iter().find(|subject| subject.role == role).map(Series::rates);
    let (bare, ours) = (rates_of(Role::BareProtocol), rates_of(Role::Ours));
    let row = |subject: &Series| {
        let rates = subject.rates();
        let cycles: u64 = subject.samples.iter().map(|sample| sample.cycles).sum();
        let has_handoffs = subject.samples.iter().any(|sample| !sample.handoff.is_empty());
        let compared = subject.per_round(|sample| match (has_handoffs, &sample.handoff) {
            (true, handoff) if handoff.is_empty() => f64::NAN,
            (true, handoff) => handoff.value_at_quantile(0.5) as f64,
            (false, _) => sample.cycle.value_at_quantile(0.5) as f64,
        });
        let unfairness = subject.per_round(|sample| {
            let counts = || sample.cycles_per_task.iter().map(|cycles| (*cycles).max(1) as f64);
            counts().fold(1.0, f64::max) / counts().fold(f64::INFINITY, f64::min)
        });
        let has_several_tasks = subject.samples.first()?.cycles_per_task.len() > 1;
        let requests: Option<u64> = subject.samples.iter().map(|sample| sample.requests).sum();
        let is_compared = subject.role != Role::Ours;
        Some(Row {
            name: subject.name.to_owned(),
            role: subject.role,
            rate: Quartiles::of(&rates)?,
            to_bare: bare.as_ref().and_then(|bare| Quartiles::of_ratios(&rates, bare)),
            ours_to_this: ours
                .as_ref()
                .filter(|_| is_compared)
                .and_then(|ours| Quartiles::of_ratios(ours, &rates)),
            acquire: subject.latency(|sample| &sample.acquire)?,
            cycle: subject.latency(|sample| &sample.cycle)?,
            handoff: subject.latency(|sample| &sample.handoff),
            to_uncontended: uncontended.and_then(|uncontended| Quartiles::of_ratios(&compared, uncontended)),
            to_one_task: one_task
                .iter()
                .find(|single| single.name == subject.name)
                .and_then(|single| Quartiles::of_ratios(&rates, &single.rates())),
            unfairness: Quartiles::of(&unfairness).filter(|_| has_several_tasks).map(|rounds| rounds.median),
            requests: requests.map(|requests| requests as f64 / cycles as f64),
            connections: subject.samples.iter().filter_map(|sample| sample.connections).max(),
            cpu_us: subject.samples.iter().map(|sample| sample.cpu).sum::<f64>() * 1e6 / cycles as f64,
            overlaps: subject.samples.iter().map(|sample| sample.overlaps).sum(),
        })
    };
    series.iter().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::{Quartiles, Series, compare};
    use crate::{
        sample::{Sample, duration_histogram},
        subject::Role,
    };

    fn series(name: &'static str, role: Role, cycles: &[u64]) -> Series {
        let sample = |cycles: &u64| {
            let mut cycle = duration_histogram();
            cycle.record_n(1_000_000_000 / cycles.max(&1), *cycles).unwrap();
            Sample {
                seconds: 1.0,
                cycles: *cycles,
                acquire: cycle.clone(),
                handoff: cycle.clone(),
                cycle,
                cycles_per_task: vec![cycles / 3, cycles - cycles / 3],
                overlaps: 0,
                cpu: 0.5,
                requests: Some(2 * cycles),
                connections: None,
            }
        };
        Series { name, role, samples: cycles.iter().map(sample).collect() }
    }

    #[test]
    fn ratios_are_computed_within_each_round() {
        let all = [
            series("least", Role::BareProtocol, &[1000, 100, 1000]),
            series("ours", Role::Ours, &[900, 90, 900]),
            series("other", Role::OtherLibrary, &[450, 45, 450]),
            series("starved", Role::OtherLibrary, &[0]),
        ];
        let one_task = [series("ours", Role::Ours, &[1800, 180, 1800])];
        let rows = compare(&all, Some(&[1e6, 1e7, 1e6]), &one_task);
        let near =
            |actual: Option<Quartiles>, expected: f64| (actual.unwrap().median - expected).abs() < 0.02;
        assert!(near(rows[1].to_bare, 0.9) && near(rows[2].to_bare, 0.45));
        assert!(near(rows[2].ours_to_this, 2.0) && rows[1].ours_to_this.is_none());
        assert!(near(rows[1].to_uncontended, 1.11));
        assert!(near(rows[1].to_one_task, 0.5) && rows[2].to_one_task.is_none());
        assert_eq!((rows[1].requests, rows[1].unfairness.map(f64::round)), (Some(2.0), Some(2.0)));
        assert_eq!(rows.len(), 3, "a subject that never got the lock has no row");
    }

    #[test]
    fn quartiles_interpolate_unsorted_values() {
        let actual = Quartiles::of(&[4.0, 1.0, 3.0, 2.0, f64::INFINITY]).unwrap();
        assert_eq!(actual, Quartiles { low: 1.75, median: 2.5, high: 3.25 });
        assert_eq!(Quartiles::of(&[]), None);
    }
}
