//! Machines whose clocks differ, which start the same jobs and die at each stage of a run.

use std::{
    collections::HashSet,
    fs,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use rand::{RngExt, seq::SliceRandom};
use test_cluster::eventually;

use super::{REZ, Row};
use crate::{
    agent::{Command, Schedule},
    event::{ENOUGH, Invariant, Stage, What},
    lab::{Agent, Lab, PATIENCE, Pending, Special, Version},
    shim::Shim,
};

// A waiter that is told that its run is done was served too, but the checker sees only who does a run. On PostgreSQL
// any waiter may be next, and where the second run of a job comes before the first, that is given up.
pub(super) const ROWS: &[Row] =
    &[Row::alone(71, "machines killed in runs that happen once", REZ, killed).long_leases().patient(1)];

const MACHINES: usize = 5;
/// Each job has a run every hour.
const JOBS: u32 = 100;
const HOURS: u32 = 10;
/// How long an hour of the machines takes. All their clocks run so fast, and leases last as long as ever.
const HOUR: Duration = Duration::from_secs(6);
const RATE: f64 = 3600.0 / HOUR.as_secs() as f64;
/// How far clocks are off at most, in seconds.
const OFF: f64 = 600.0;
/// What a right clock shows when the schedules begin: `2026-12-18T00:00:00Z`.
const MIDNIGHT: Duration = Duration::from_secs(1_797_552_000);

/// The stages of a run at which machines die.
const DEATHS: [(Stage, &str); 5] = [
    (Stage::Due, "before the acquire"),
    (Stage::Waits, "while it waits"),
    (Stage::Works, "at work"),
    (Stage::Worked, "between work and record"),
    (Stage::Recorded, "between record and release"),
];

/// A machine: its clock goes on when it is dead.
struct Machine {
    clock: Shim,
    agent: Agent,
    /// Its answer when all its runs are over.
    ended: Option<Pending>,
}

impl Machine {
    fn start(lab: &Lab<'_>, clock: &Shim) -> Result<Agent> {
        let (environment, version) = (clock.environment().to_vec(), Some(Version::Present));
        lab.special_agent(Special { environment, version, ..Special::default() })
    }

    fn keep(&mut self, schedule: &Schedule) -> Result<()> {
        self.ended = Some(self.agent.order(Command::Schedule(schedule.clone()))?);
        Ok(())
    }
}

/// Five machines, each with a clock of its own, start 100 jobs an hour for ten hours. The work takes a millisecond to
/// three hours. One after another of four machines is killed at a stage of a run, and comes back a little later.
fn killed(lab: &Lab<'_>) -> Result<()> {
    let traps = tempfile::tempdir()?;
    let schedule = Schedule {
        jobs: JOBS,
        from: MIDNIGHT.as_secs(),
        until: MIDNIGHT.as_secs() + 3600 * u64::from(HOURS),
        rate: RATE,
        seed: lab.dice.lock().random(),
        traps: Some(traps.path().to_owned()),
    };
    let mut machines = Vec::new();
    for _ in 0..MACHINES {
        let clock = Shim::new()?;
        machines.push(Machine { agent: Machine::start(lab, &clock)?, clock, ended: None });
    }
    let started = SystemTime::now();
    for (index, machine) in machines.iter().enumerate() {
        // The first is the latest of all, and the second the earliest.
        let off: f64 = [-OFF, OFF].get(index).copied().unwrap_or(lab.dice.lock().random_range(-OFF..=OFF));
        // It is half past eleven in truth, so that all machines have their schedules in time.
        let shown = UNIX_EPOCH + MIDNIGHT - Duration::from_secs_f64(1800.0 - off);
        machine.clock.start(started, shown, RATE)?;
    }
    let began = Instant::now();
    // The latest machine lives on, so that no run has to be lost. The others come to each run before it.
    for (index, machine) in machines.iter_mut().enumerate() {
        let traps = schedule.traps.clone().filter(|_| index > 0);
        machine.keep(&Schedule { traps, ..schedule.clone() })?;
    }
    lab.cycles("runs before the first death", ENOUGH)?;

    let mut deaths = Vec::new();
    while began.elapsed() < HOUR * (HOURS - 3) {
        if deaths.is_empty() {
            deaths = DEATHS.to_vec();
            deaths.shuffle(&mut *lab.dice.lock());
        }
        let (stage, name) = deaths.pop().expect("it was filled");
        let fault = lab.fault(format!("SIGKILL of a machine {name}"));
        fs::write(traps.path().join(format!("{stage:?}")), "")?;
        let mut victim = 0;
        eventually("a machine to die", PATIENCE, || {
            let has_ended = |machine: &Machine| machine.agent.process.has_ended();
            victim = machines.iter().position(has_ended).context("all live")?;
            Ok(())
        })?;
        let machine = &mut machines[victim];
        fault.fired(format!("process {} has ended", machine.agent.process.pid()));
        lab.let_pass(lab.about(HOUR / 20));
        machine.agent = Machine::start(lab, &machine.clock)?;
        machine.keep(&schedule)?;
        fault.end();
    }

    for machine in &mut machines {
        let ended = machine.ended.take().expect("it has a schedule").wait_for(HOUR * 10 + PATIENCE)?;
        lab.expect(Invariant::Errors, ended.is_ok(), format!("a machine gets through its runs: {ended:?}"));
    }
    let mut due = HashSet::new();
    lab.history.wait("each run to be wanted", 0, PATIENCE, |event| {
        if let What::Run { run, .. } = event.what {
            due.insert(run);
        }
        (due.len() == (JOBS * HOURS) as usize).then_some(())
    })?;
    lab.finish_with(None, Special::default)
}
