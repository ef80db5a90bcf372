//! The catalogue of faults: which row applies to which lock, and what must come of it.

mod batches;
mod clocks;
mod disks;
mod mixed;
mod moves;
mod network;
mod once;
mod processes;
mod restarts;
mod split_brain;
mod versions;
mod waiters;

use anyhow::Result;
use test_cluster::timing;

use crate::{
    backend::Backend,
    checker::Rules,
    event::{ENOUGH, MS, Nanos},
    expected::{Expected, OLD_ETCD},
    lab::{Boot, Lab, Load},
};

/// Breaks something, and leaves all whole.
#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// While the usual clients contend for a lock, whose end is looked at afterwards.
    Loaded(fn(&Lab<'_>, &Load) -> Result<()>),
    /// It has clients or servers of its own, and looks at their end.
    Alone(fn(&Lab<'_>) -> Result<()>),
}

/// One row of the catalogue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    pub(crate) number: u32,
    pub(crate) name: &'static str,
    pub(crate) on: &'static [Backend],
    scenario: Scenario,
    pub(crate) boot: Boot,
    /// How many times as long as usual a lease lasts.
    pub(crate) leases: u32,
    /// How many leases longer than usual a waiter may wait.
    pub(crate) patience: u32,
    /// Pauses, clocks and lost memory may make work overlap, whatever the lock does.
    pub(crate) is_calm: bool,
    /// Whether it runs the mixed workload. That shares the machine with other tests, so it uses their time scale.
    pub(crate) is_mixed: bool,
    quick: &'static [Backend],
    /// What is not expected to hold, and of which lock.
    limits: &'static [(Backend, Expected)],
}

/// One row of the catalogue on one lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cell {
    pub(crate) row: &'static Row,
    pub(crate) backend: Backend,
    pub(crate) expected: Expected,
}

use Backend::{Etcd, Local, Postgres, Redlock, Setnx, Sharded, Zk};

const R: &[Backend] = &[Setnx];
const Q: &[Backend] = &[Redlock];
const RQ: &[Backend] = &[Setnx, Redlock];
const S: &[Backend] = &[Sharded];
const EZ: &[Backend] = &[Etcd, Zk];
const REMOTE: &[Backend] = &[Setnx, Redlock, Etcd, Zk, Postgres];
const REZ: &[Backend] = &[Setnx, Etcd, Zk];
const REZP: &[Backend] = &[Setnx, Etcd, Zk, Postgres];
const ALL: &[Backend] = &[Local, Setnx, Redlock, Etcd, Zk, Postgres];

impl Row {
    const fn of(number: u32, name: &'static str, on: &'static [Backend], scenario: Scenario) -> Self {
        let (boot, quick, limits) = (Boot::Durable, &[], &[]);
        Self {
            number,
            name,
            on,
            scenario,
            boot,
            leases: 1,
            patience: 0,
            is_calm: true,
            is_mixed: false,
            quick,
            limits,
        }
    }

    const fn new(
        number: u32,
        name: &'static str,
        on: &'static [Backend],
        play: fn(&Lab<'_>, &Load) -> Result<()>,
    ) -> Self {
        Self::of(number, name, on, Scenario::Loaded(play))
    }

    const fn alone(
        number: u32,
        name: &'static str,
        on: &'static [Backend],
        play: fn(&Lab<'_>) -> Result<()>,
    ) -> Self {
        Self::of(number, name, on, Scenario::Alone(play))
    }

    const fn boot(self, boot: Boot) -> Self {
        Self { boot, ..self }
    }

    /// Leases are so much longer that what a server does for some seconds ends none.
    const fn long_leases(self) -> Self {
        Self { leases: 3, ..self }
    }

    const fn patient(self, patience: u32) -> Self {
        Self { patience, ..self }
    }

    /// Work may overlap under this fault, whatever a lock does; the checking store sorts it out.
    const fn overlapping(self) -> Self {
        Self { is_calm: false, ..self }
    }

    const fn mixed(self) -> Self {
        Self { is_mixed: true, ..self }
    }

    const fn quick(self, quick: &'static [Backend]) -> Self {
        Self { quick, ..self }
    }

    const fn limits(self, limits: &'static [(Backend, Expected)]) -> Self {
        Self { limits, ..self }
    }
}

/// The only row of a soak, which breaks everything by itself.
pub(crate) const SOAK: &Row =
    &Row::alone(0, "soak", REMOTE, |_| Ok(())).overlapping().limits(&[(Etcd, OLD_ETCD)]);

impl Cell {
    /// A row on one of its locks.
    pub(crate) fn new(row: &'static Row, backend: Backend) -> Self {
        let limit = row.limits.iter().find(|(limited, _)| *limited == backend);
        Self { row, backend, expected: limit.map_or(Expected::Holds, |(_, expected)| *expected) }
    }

    /// What must hold of its locks.
    pub(crate) fn rules(&self) -> Rules {
        let scale: u32 = if self.row.is_mixed { timing::scale() } else { 1 };
        let ttl = (self.backend.ttl() * self.row.leases * scale).as_nanos() as Nanos;
        Rules {
            ttl,
            queues_by_token: self.backend.has_entries(),
            is_calm: self.row.is_calm,
            patience: 2_000 * MS + ttl * Nanos::from(self.row.patience),
            // Of a soak, the figures tell whether anything was done.
            // The mixed workload waits for its own lock cycles, and their absence is a violation.
            enough: if self.row.number == SOAK.number || self.row.is_mixed { 0 } else { ENOUGH },
        }
    }

    /// Returns whether it is part of the quick run.
    pub(crate) fn is_quick(&self) -> bool {
        self.row.quick.contains(&self.backend)
    }

    /// Breaks what it is about.
    pub(crate) fn play(&self, lab: &Lab<'_>) -> Result<()> {
        match self.row.scenario {
            Scenario::Alone(play) => play(lab),
            Scenario::Loaded(play) => {
                let load = lab.load()?;
                play(lab, &load)?;
                lab.finish(&load)
            }
        }
    }

    /// Returns the command that repeats it.
    pub(crate) fn command(&self, seed: u64) -> String {
        match self.row.number {
            0 => format!("cargo xtask soak --backend {} --seed {seed}", self.backend),
            number => format!("cargo xtask faults --backend {} --fault {number} --seed {seed}", self.backend),
        }
    }
}

/// All cells, by row.
pub(crate) fn all() -> Vec<Cell> {
    let groups = [
        processes::ROWS,
        restarts::ROWS,
        network::ROWS,
        clocks::ROWS,
        disks::ROWS,
        waiters::ROWS,
        batches::ROWS,
        moves::ROWS,
        versions::ROWS,
        once::ROWS,
        split_brain::ROWS,
        mixed::ROWS,
    ];
    let mut rows: Vec<_> = groups.into_iter().flatten().collect();
    rows.sort_by_key(|row| row.number);
    rows.into_iter().flat_map(|row| row.on.iter().map(|backend| Cell::new(row, *backend))).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::all;
    use crate::event::Invariant;

    #[test]
    fn cells_are_unique_and_keep_fencing() {
        let mut seen = HashSet::new();
        for cell in all() {
            assert!(
                seen.insert((cell.row.number, cell.backend)),
                "row {} on {}",
                cell.row.number,
                cell.backend
            );
            if let Some((broken, why)) = cell.expected.limit() {
                assert!(!broken.contains(&Invariant::Fencing) && !why.is_empty(), "row {}", cell.row.number);
            }
        }
    }
}
