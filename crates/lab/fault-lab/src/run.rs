//! Runs cells: one after another in each lane, lanes at once, and each cell with its verdict.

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
    lab::{Boot, Lab, Servers, Ticker},
    planted::{PLANTS, Plant},
    scenarios::{self, Cell},
    store::{self, Store},
};

/// What came of a cell.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    /// All promises were kept.
    Green,
    /// The documented limit was shown, and all other promises were kept.
    Limit,
    /// A promise was broken.
    Violation,
    /// The run shows nothing: it is never taken for green.
    Invalid,
}

/// A cell that was run.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) cell: Cell,
    pub(crate) verdict: Verdict,
    pub(crate) report: Report,
    pub(crate) events: Vec<Event>,
    pub(crate) log: Vec<store::Entry>,
    /// Why the scenario did not come to its end.
    pub(crate) error: Option<String>,
    pub(crate) took: Duration,
    /// Whether an earlier run was invalid.
    pub(crate) repeated: bool,
}

/// The servers of the present cell, which the next one may share: two lanes fit into the memory of a small machine.
#[derive(Default)]
struct Lane(Option<((Backend, Boot), Servers)>);

impl Lane {
    fn servers(&mut self, cell: &Cell) -> Result<&Servers> {
        let wanted = (cell.backend.soil(), cell.row.boot);
        let kept = self.0.take().filter(|(running, servers)| *running == wanted && servers.mend().is_ok());
        let start = || Ok::<_, anyhow::Error>((wanted, Servers::start(cell.backend, cell.row.boot)?));
        // On a machine that does much else a cluster may not come together in time.
        let servers = kept.map_or_else(|| start().or_else(|_| start()), Ok);
        let servers = servers.with_context(|| format!("cannot start the servers for {}", cell.backend))?;
        Ok(&self.0.insert(servers).1)
    }

    /// Runs one cell; again, on new servers, if a run was invalid.
    fn run(&mut self, store: &Store, cell: &Cell, seed: u64) -> Result<Outcome> {
        const RUNS: u32 = 3;
        let mut outcome = once(self.servers(cell)?, store, cell, seed, |lab| cell.play(lab))?;
        for _ in 1..RUNS {
            if outcome.verdict != Verdict::Invalid {
                break;
            }
            // Whatever kept it from being valid may lie in the servers.
            self.0 = None;
            let again = once(self.servers(cell)?, store, cell, seed, |lab| cell.play(lab))?;
            outcome = Outcome { repeated: true, took: outcome.took + again.took, ..again };
        }
        Ok(outcome)
    }
}

/// Has `play` break something, and judges what was written down meanwhile.
pub(crate) fn once(
    servers: &Servers,
    store: &Store,
    cell: &Cell,
    seed: u64,
    play: impl FnOnce(&Lab<'_>) -> Result<()>,
) -> Result<Outcome> {
    let started = Instant::now();
    let lab = Lab::new(cell.backend, cell.rules(), servers, store, seed);
    let ticker = Ticker::start(&lab.history);
    let ended = play(&lab);
    drop(ticker);
    let (events, log) = lab.evidence();
    let report = checker::check(&lab.rules, &events, &log);
    let error = ended.err().map(|error| format!("{error:#}"));
    let cell = Cell { expected: servers.allow(cell.expected), ..*cell };
    let verdict = judge(cell.expected, &report, error.is_some());
    Ok(Outcome { cell, verdict, report, events, log, error, took: started.elapsed(), repeated: false })
}

/// What a machine that was too busy may spoil: these findings say nothing then.
const TIMED: [Invariant; 4] = [Invariant::Progress, Invariant::Loss, Invariant::Leaks, Invariant::Errors];

pub(crate) fn judge(expected: Expected, report: &Report, has_failed: bool) -> Verdict {
    let found = |invariant| report.findings.iter().any(|finding| finding.invariant == invariant);
    let limits = expected.limit().map_or(&[][..], |(limits, _)| limits);
    let is_invalid = found(Invariant::Valid);
    let is_broken = report.findings.iter().map(|finding| finding.invariant).any(|invariant| {
        invariant != Invariant::Valid
            && !limits.contains(&invariant)
            && !(is_invalid && TIMED.contains(&invariant))
    });
    if is_broken {
        return Verdict::Violation;
    }
    if is_invalid || has_failed {
        return Verdict::Invalid;
    }
    match expected {
        _ if limits.iter().any(|limit| found(*limit)) => Verdict::Limit,
        // The cell must show it.
        Expected::Limit(..) => Verdict::Invalid,
        Expected::Holds | Expected::UntilRepaired(..) => Verdict::Green,
    }
}

/// Runs `cells` in `lanes` lanes at once, and calls `done` with each outcome as it comes.
pub(crate) fn all(
    cells: &[Cell],
    lanes: usize,
    seed: u64,
    done: impl Fn(&Outcome) + Sync,
) -> Result<Vec<Outcome>> {
    let order = in_order_of_servers(cells);
    let (next, outcomes) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let lane = || -> Result<()> {
        let (mut lane, store) = (Lane::default(), Store::start(true)?);
        while let Some(batch) = order.get(next.fetch_add(1, Ordering::Relaxed)) {
            for index in batch {
                let outcome = lane.run(&store, &cells[*index], seed)?;
                done(&outcome);
                outcomes.lock().push((*index, outcome));
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let lanes: Vec<_> = (0..lanes).map(|_| scope.spawn(lane)).collect();
        lanes.into_iter().try_for_each(|lane| lane.join().expect("a lane does not panic"))
    })?;
    let mut outcomes = outcomes.into_inner();
    outcomes.sort_by_key(|(index, _)| *index);
    Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
}

/// Runs each planted bug in the cell that must catch it, and the same lock without the bug in the same cell. Returns
/// whether all were caught.
pub(crate) fn planted(
    seed: u64,
    rows: &[u32],
    done: impl Fn(&Plant, &Outcome, &Outcome, bool),
) -> Result<bool> {
    let cells = scenarios::all();
    let (mut lane, mut all_caught) = (Lane::default(), true);
    for plant in PLANTS.iter().filter(|plant| rows.is_empty() || rows.contains(&plant.row)) {
        let bug = plant.bug;
        let row = || cells.iter().filter(|cell| cell.row.number == plant.row);
        let row = row().find(|cell| bug.soil() == cell.backend).or(row().next());
        let row = row.with_context(|| format!("there is no row {} for {bug:?}", plant.row))?.row;
        let with = |has| Cell { row, backend: Backend::Planted { bug, has }, expected: Expected::Holds };
        // A store with a bug is a store under a lock without one.
        let store = Store::start(bug != Bug::StoreChecksWritesOnly)?;
        let bad = lane.run(&store, &with(true), seed)?;
        let good = lane.run(&Store::start(true)?, &with(false), seed)?;
        let is_found = bad.report.findings.iter().any(|finding| plant.finds.contains(&finding.invariant));
        let is_caught = bad.verdict == Verdict::Violation && is_found && good.verdict == Verdict::Green;
        all_caught &= is_caught;
        done(plant, &bad, &good, is_caught);
    }
    Ok(all_caught)
}

/// The cells in batches that share their servers, the largest first, so that lanes end at about the same time.
fn in_order_of_servers(cells: &[Cell]) -> Vec<Vec<usize>> {
    /// A batch of this size is worth a start of servers of its own.
    const BATCH: usize = 12;
    let mut shared: Vec<((Backend, Boot), Vec<usize>)> = Vec::new();
    for (index, cell) in cells.iter().enumerate() {
        let key = (cell.backend, cell.row.boot);
        match shared.iter_mut().find(|(other, _)| *other == key) {
            Some((_, batch)) => batch.push(index),
            None => shared.push((key, vec![index])),
        }
    }
    let mut batches: Vec<Vec<usize>> =
        shared.iter().flat_map(|(_, batch)| batch.chunks(BATCH).map(<[usize]>::to_vec)).collect();
    batches.sort_by_key(|batch| std::cmp::Reverse(batch.len()));
    batches
}

#[cfg(test)]
mod tests {
    use super::{
        Verdict::{self, Green, Invalid, Limit, Violation},
        judge,
    };
    use crate::{
        checker::{Finding, Report},
        event::Invariant::{self, Belief, Fencing, Progress, Valid},
        expected::{Expected, OLD_ETCD},
    };

    fn verdict(expected: Expected, found: &[Invariant], has_failed: bool) -> Verdict {
        let findings = found.iter().map(|invariant| Finding::new(*invariant, 0, "", &[])).collect();
        judge(expected, &Report { findings, ..Report::default() }, has_failed)
    }

    #[test]
    fn violations_are_never_excused() {
        const LIMIT: Expected = Expected::Limit(&[Belief], "because");
        for (expected, found, has_failed, wanted) in [
            (Expected::Holds, &[][..], false, Green),
            (Expected::Holds, &[Valid], false, Invalid),
            (Expected::Holds, &[], true, Invalid),
            (Expected::Holds, &[Valid, Belief], true, Violation),
            (Expected::Holds, &[Valid, Progress], true, Invalid),
            (Expected::Holds, &[Progress], false, Violation),
            (LIMIT, &[Belief], false, Limit),
            (LIMIT, &[Belief, Fencing], false, Violation),
            // The limit was not shown.
            (LIMIT, &[], false, Invalid),
            (OLD_ETCD, &[Belief], false, Limit),
            (OLD_ETCD, &[Fencing], false, Violation),
            // It does not show in each run.
            (OLD_ETCD, &[], false, Green),
        ] {
            assert_eq!(verdict(expected, found, has_failed), wanted, "{expected:?}, {found:?}, {has_failed}");
        }
    }
}
