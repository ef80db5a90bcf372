//! Runs scenarios on parallel workers, and decides the verdict of each.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::{
    backend::{Backend, Bug},
    checker::{self, Report},
    event::{Event, Invariant},
    expected::Expected,
    injected_bugs::{BUG_CASES, BugCase},
    lab::{Lab, ServerSetup, Servers, Ticker},
    scenarios::{self, Scenario, WorkloadKind},
    store::{self, Store},
};

/// The result of a scenario.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    /// All invariants held.
    Passed,
    /// The documented limitation was demonstrated, and all other invariants held.
    Limitation,
    /// An invariant was violated.
    Violation,
    /// The run is inconclusive. This never counts as a pass.
    Invalid,
}

/// The verdict and the logs of a finished scenario.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) scenario: Scenario,
    pub(crate) verdict: Verdict,
    pub(crate) report: Report,
    pub(crate) events: Vec<Event>,
    pub(crate) log: Vec<store::Entry>,
    /// The error that aborted the scenario.
    pub(crate) error: Option<String>,
    pub(crate) elapsed: Duration,
    /// Whether an earlier run was invalid.
    pub(crate) was_retried: bool,
}

/// Runs scenarios one at a time. It only keeps the servers of the current scenario, which the next one may reuse, so
/// that two workers fit into the memory of a small machine.
#[derive(Default)]
struct Worker(Option<((Backend, ServerSetup), Servers)>);

impl Worker {
    fn servers(&mut self, scenario: &Scenario) -> Result<&Servers> {
        let wanted = (scenario.backend.server_backend(), scenario.spec.server_setup);
        let reusable = self.0.take().filter(|(running, servers)| {
            *running == wanted && wanted.1 != ServerSetup::Restricted && servers.repair().is_ok()
        });
        let start = || {
            Ok::<_, anyhow::Error>((wanted, Servers::start(scenario.backend, scenario.spec.server_setup)?))
        };
        // On a busy machine, a cluster can fail to form in time.
        let servers = reusable.map_or_else(|| start().or_else(|_| start()), Ok);
        let servers =
            servers.with_context(|| format!("cannot start the servers for {}", scenario.backend))?;
        Ok(&self.0.insert(servers).1)
    }

    /// Runs one scenario, and retries on new servers if the run is invalid.
    fn run(&mut self, store: &Store, scenario: &Scenario, seed: u64) -> Result<Outcome> {
        const MAX_RUNS: u32 = 3;
        let mut outcome = run_once(self.servers(scenario)?, store, scenario, seed)?;
        for _ in 1..MAX_RUNS {
            if outcome.verdict != Verdict::Invalid {
                break;
            }
            // The servers may be the reason why the run was invalid.
            self.0 = None;
            let retry = run_once(self.servers(scenario)?, store, scenario, seed)?;
            outcome = Outcome { was_retried: true, elapsed: outcome.elapsed + retry.elapsed, ..retry };
        }
        Ok(outcome)
    }
}

/// Runs `scenario` in a new lab, and checks the resulting history.
fn run_once(servers: &Servers, store: &Store, scenario: &Scenario, seed: u64) -> Result<Outcome> {
    let started = Instant::now();
    let lab = Lab::new(scenario.backend, scenario.rules(), servers, store, seed);
    let ticker = Ticker::start(&lab.history);
    let result = scenario.inject(&lab);
    drop(ticker);
    let (events, log) = lab.take_logs();
    let report = checker::check(&lab.rules, &events, &log);
    let error = result.err().map(|error| format!("{error:#}"));
    let scenario = Scenario { expected: servers.adjust_for_version(scenario.expected), ..*scenario };
    let verdict = verdict_for(scenario.expected, &report, error.is_some());
    Ok(Outcome {
        scenario,
        verdict,
        report,
        events,
        log,
        error,
        elapsed: started.elapsed(),
        was_retried: false,
    })
}

/// The invariants that an overloaded machine can violate. Their findings are ignored if the run is invalid.
const TIMING_DEPENDENT: [Invariant; 5] =
    [Invariant::Progress, Invariant::Loss, Invariant::Leaks, Invariant::Errors, Invariant::Recovery];

fn verdict_for(expected: Expected, report: &Report, has_failed: bool) -> Verdict {
    let found = |invariant| report.findings.iter().any(|finding| finding.invariant == invariant);
    let limitations = expected.limitation().map_or(&[][..], |(limitations, _)| limitations);
    let is_invalid = found(Invariant::Valid);
    let is_broken = report.findings.iter().map(|finding| finding.invariant).any(|invariant| {
        invariant != Invariant::Valid
            && !limitations.contains(&invariant)
            && !(is_invalid && TIMING_DEPENDENT.contains(&invariant))
    });
    if is_broken {
        return Verdict::Violation;
    }
    if is_invalid || has_failed {
        return Verdict::Invalid;
    }
    match expected {
        _ if limitations.iter().any(|limit| found(*limit)) => Verdict::Limitation,
        // The scenario failed to demonstrate its limitation.
        Expected::Limitation(..) => Verdict::Invalid,
        Expected::Holds | Expected::UntilFixed(..) => Verdict::Passed,
    }
}

/// Runs `scenarios` on `workers` threads, and calls `on_done` as each one finishes. Those of a busy locker come last,
/// and run one at a time.
pub(crate) fn all(
    scenarios: &[Scenario],
    workers: usize,
    seed: u64,
    on_done: impl Fn(&Outcome) + Sync,
) -> Result<Vec<Outcome>> {
    // A busy locker and its servers can use more than a core, and only recover in time if they get it.
    let (busy, others): (Vec<_>, Vec<_>) = batch_by_servers(scenarios)
        .into_iter()
        .partition(|batch| batch.iter().any(|index| scenarios[*index].spec.workload == WorkloadKind::Busy));
    let outcomes = Mutex::new(Vec::new());
    let worker = |batches: &[Vec<usize>], next: &AtomicUsize| -> Result<()> {
        let mut worker = Worker::default();
        let store = Store::start(true)?;
        while let Some(batch) = batches.get(next.fetch_add(1, Ordering::Relaxed)) {
            for index in batch {
                let outcome = worker.run(&store, &scenarios[*index], seed)?;
                on_done(&outcome);
                outcomes.lock().push((*index, outcome));
            }
        }
        Ok(())
    };
    for (batches, workers) in [(others, workers), (busy, 1)] {
        let next = AtomicUsize::new(0);
        thread::scope(|scope| {
            let workers: Vec<_> = (0..workers).map(|_| scope.spawn(|| worker(&batches, &next))).collect();
            workers.into_iter().try_for_each(|worker| worker.join().expect("a worker panicked"))
        })?;
    }
    let mut outcomes = outcomes.into_inner();
    outcomes.sort_by_key(|(index, _)| *index);
    Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
}

/// Runs the scenario of each injected bug twice, with and without the bug. Returns whether all bugs were caught.
pub(crate) fn injected_bugs(
    seed: u64,
    faults: &[u32],
    on_done: impl Fn(&BugCase, &Outcome, &Outcome, bool),
) -> Result<bool> {
    let scenarios = scenarios::all();
    let mut worker = Worker::default();
    let mut all_caught = true;
    for case in BUG_CASES.iter().filter(|case| faults.is_empty() || faults.contains(&case.fault)) {
        let bug = case.bug;
        let candidates = || scenarios.iter().filter(|scenario| scenario.spec.number == case.fault);
        let template =
            candidates().find(|scenario| bug.server_backend() == scenario.backend).or(candidates().next());
        let spec = template.with_context(|| format!("there is no fault {} for {bug:?}", case.fault))?.spec;
        let scenario = |is_injected| Scenario {
            spec,
            backend: Backend::Minimal { bug, is_injected },
            expected: Expected::Holds,
        };
        // If the bug is in the store, the lock itself is correct.
        let store = Store::start(bug != Bug::StoreChecksWritesOnly)?;
        let with_bug = worker.run(&store, &scenario(true), seed)?;
        let without_bug = worker.run(&Store::start(true)?, &scenario(false), seed)?;
        let is_found =
            with_bug.report.findings.iter().any(|finding| case.violates.contains(&finding.invariant));
        let is_caught =
            with_bug.verdict == Verdict::Violation && is_found && without_bug.verdict == Verdict::Passed;
        all_caught &= is_caught;
        on_done(case, &with_bug, &without_bug, is_caught);
    }
    Ok(all_caught)
}

/// Groups the indices of scenarios into batches that share servers. The largest come first, so that all workers finish
/// at about the same time.
fn batch_by_servers(scenarios: &[Scenario]) -> Vec<Vec<usize>> {
    /// A batch of this size justifies starting separate servers.
    const BATCH_SIZE: usize = 12;
    let mut shared: Vec<((Backend, ServerSetup), Vec<usize>)> = Vec::new();
    for (index, scenario) in scenarios.iter().enumerate() {
        let key = (scenario.backend, scenario.spec.server_setup);
        match shared.iter_mut().find(|(other, _)| *other == key) {
            Some((_, batch)) => batch.push(index),
            None => shared.push((key, vec![index])),
        }
    }
    let mut batches: Vec<Vec<usize>> =
        shared.iter().flat_map(|(_, batch)| batch.chunks(BATCH_SIZE).map(<[usize]>::to_vec)).collect();
    batches.sort_by_key(|batch| std::cmp::Reverse(batch.len()));
    batches
}

#[cfg(test)]
mod tests {
    use super::{
        Verdict::{self, Invalid, Limitation, Passed, Violation},
        verdict_for,
    };
    use crate::{
        checker::{Finding, Report},
        event::Invariant::{self, Exclusion, Fencing, Progress, Valid},
        expected::{Expected, OLD_ETCD},
    };

    fn verdict(expected: Expected, found: &[Invariant], has_failed: bool) -> Verdict {
        let findings = found.iter().map(|invariant| Finding::new(*invariant, 0, "", &[])).collect();
        verdict_for(expected, &Report { findings, ..Report::default() }, has_failed)
    }

    #[test]
    fn violations_are_never_excused() {
        const LIMIT: Expected = Expected::Limitation(&[Exclusion], "because");
        for (expected, found, has_failed, wanted) in [
            (Expected::Holds, &[][..], false, Passed),
            (Expected::Holds, &[Valid], false, Invalid),
            (Expected::Holds, &[], true, Invalid),
            (Expected::Holds, &[Valid, Exclusion], true, Violation),
            (Expected::Holds, &[Valid, Progress], true, Invalid),
            (Expected::Holds, &[Progress], false, Violation),
            (LIMIT, &[Exclusion], false, Limitation),
            (LIMIT, &[Exclusion, Fencing], false, Violation),
            // The limitation was not demonstrated.
            (LIMIT, &[], false, Invalid),
            (OLD_ETCD, &[Exclusion], false, Limitation),
            (OLD_ETCD, &[Fencing], false, Violation),
            // This limitation doesn't show in every run.
            (OLD_ETCD, &[], false, Passed),
        ] {
            assert_eq!(verdict(expected, found, has_failed), wanted, "{expected:?}, {found:?}, {has_failed}");
        }
    }
}
