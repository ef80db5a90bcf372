//! Many faults at once over many clients and locks, for as long as one likes: in segments, each checked by itself.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_cluster::{Behaviour, Direction};

use crate::{
    agent::Pace,
    backend::Backend,
    event::{Invariant, MS},
    lab::{Agent, BOTH, Boot, LOCK, Lab, Load, PACE, Servers},
    report,
    run::{self, Outcome, Verdict},
    scenarios::{Cell, SOAK},
    store::Store,
};

const AGENTS: usize = 8;
const LOCKS: [&str; 4] = [LOCK, "orders/43", "stock", "invoices"];
/// So many faults at once.
const NEMESES: usize = 3;
const SEGMENT: Duration = Duration::from_secs(30);

/// Soaks `backend` for so long. The same seed makes the same faults at about the same times.
pub(crate) fn run(backend: Backend, time: Duration, seed: u64) -> Result<Vec<Outcome>> {
    ensure!(
        SOAK.on.contains(&backend),
        "the soak test does not support {backend}; use `cargo xtask faults` to run its scenarios"
    );
    let (servers, store) = (Servers::start(backend, Boot::Durable)?, Store::start(true)?);
    let (started, mut segments) = (Instant::now(), Vec::new());
    while started.elapsed() < time {
        let seed = seed.wrapping_add(segments.len() as u64);
        servers.mend()?;
        let left = SEGMENT.min(time.saturating_sub(started.elapsed())).max(Duration::from_secs(5));
        let cell = Cell::new(SOAK, backend);
        let mut outcome = run::once(&servers, &store, &cell, seed, |lab| storm(lab, seed, left))?;
        // Whether anything was done is told by the figures; how soon, by the longest gap.
        let untimed = [Invariant::Valid, Invariant::Progress, Invariant::Loss, Invariant::Errors];
        outcome.report.findings.retain(|finding| !untimed.contains(&finding.invariant));
        outcome.verdict = run::judge(outcome.cell.expected, &outcome.report, false);
        report::line(&outcome);
        // What happened in a segment without a violation is of use to nobody, and much.
        if outcome.verdict == Verdict::Green {
            (outcome.events, outcome.log) = Default::default();
        }
        segments.push(outcome);
    }
    Ok(segments)
}

fn storm(lab: &Lab<'_>, seed: u64, time: Duration) -> Result<()> {
    // The clients, each at its place: those that are killed are replaced.
    let crowd: Mutex<Vec<Agent>> = Mutex::new((0..AGENTS).map(|_| contender(lab)).collect::<Result<_>>()?);
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let nemesis = |number| {
            let (crowd, over) = (&crowd, &over);
            scope.spawn(move || Nemesis::new(lab, crowd, seed, number).rage(over))
        };
        let nemeses: Vec<_> = (0..NEMESES).map(nemesis).collect();
        // why: a soak takes as long as it is told to
        thread::sleep(time);
        over.store(true, Ordering::Relaxed);
        nemeses.into_iter().try_for_each(|nemesis| nemesis.join().expect("a nemesis does not panic"))
    })?;
    lab.servers.mend()?;
    lab.finish(&Load::of(crowd.into_inner()))
}

/// Starts one more client that contends for all locks.
fn contender(lab: &Lab<'_>) -> Result<Agent> {
    let agent = lab.agent()?;
    LOCKS.iter().try_for_each(|lock| agent.contend(lock, 1, Pace { hold: 0, jitter: 2, rest: 0, ..PACE }))?;
    Ok(agent)
}

/// Breaks something every few seconds, by its own dice, while others do the same. The first has the servers, and the
/// others have each half of the clients, so that no two undo each other.
struct Nemesis<'a> {
    lab: &'a Lab<'a>,
    crowd: &'a Mutex<Vec<Agent>>,
    dice: StdRng,
    number: usize,
    count: u64,
}

impl<'a> Nemesis<'a> {
    fn new(lab: &'a Lab<'a>, crowd: &'a Mutex<Vec<Agent>>, seed: u64, number: usize) -> Self {
        let dice = StdRng::seed_from_u64(seed ^ ((number as u64 + 1) << 48));
        Self { lab, crowd, dice, number, count: 0 }
    }

    fn rage(mut self, over: &AtomicBool) -> Result<()> {
        while !over.load(Ordering::Relaxed) {
            let pause = Duration::from_millis(self.dice.random_range(300..1_500));
            let lasting = self.lab.ttl.mul_f64(self.dice.random_range(0.1..2.2));
            self.count += 1;
            if self.number == 0 {
                self.break_server(lasting)?
            } else {
                self.break_client(lasting)?
            }
            // why: the locks shall also be seen whole
            thread::sleep(pause);
        }
        Ok(())
    }

    /// Notes a fault that begins and ends with `act`, which returns what shows that it was there.
    fn during(&self, what: String, act: impl FnOnce() -> Result<String>) -> Result<()> {
        let fault = self.lab.fault(format!("{what} ({}.{})", self.number, self.count));
        fault.fired(act()?);
        fault.end();
        Ok(())
    }

    /// Breaks one server, such that the others are enough where there are others.
    fn break_server(&mut self, lasting: Duration) -> Result<()> {
        let index = self.dice.random_range(0..self.lab.servers.count());
        let (lab, server) = (self.lab, self.lab.servers.at(index));
        if self.dice.random_bool(0.6) {
            return self.during(format!("SIGSTOP of server {index}"), || {
                server.pause()?;
                lab.let_pass(lasting);
                server.resume().map(|()| "it was in state T".to_owned())
            });
        }
        self.during(format!("SIGKILL of server {index}"), || {
            server.kill()?;
            lab.let_pass(lasting / 4);
            server.restart()?;
            Ok(format!("process {:?} serves", server.pid()))
        })
    }

    /// Breaks one client or its network.
    fn break_client(&mut self, lasting: Duration) -> Result<()> {
        let place = 2 * self.dice.random_range(0..AGENTS / 2) + (self.number - 1);
        let fault = self.dice.random_range(0..7);
        let (lab, victim) = (self.lab, self.crowd.lock()[place].clone());
        let name = |what: &str| format!("{what} client {}", victim.number);
        let stall = |what: &str, directions: &[Direction], behaviour| {
            self.during(name(what), || {
                let before = victim.bytes(directions);
                victim.network(directions, behaviour);
                lab.let_pass(lasting);
                let held = victim.bytes(directions) - before;
                victim.network(directions, Behaviour::Pass);
                Ok(format!("{held} bytes were held back"))
            })
        };
        match fault {
            0 | 1 => self.during(name("SIGSTOP of"), || {
                victim.stop()?;
                lab.let_pass(lasting);
                victim.go_on().map(|()| "it was in state T".to_owned())
            }),
            2 => {
                self.during(name("SIGKILL of"), || {
                    victim.kill().map(|()| "its process has ended".to_owned())
                })?;
                let next = contender(lab)?;
                self.crowd.lock()[place] = next;
                Ok(())
            }
            3 => stall("no replies to", &[Direction::ToClient], Behaviour::Stall),
            4 => stall("no network for", &BOTH, Behaviour::Stall),
            5 => stall("late replies to", &[Direction::ToClient], Behaviour::Delay(lasting / 8)),
            _ => self.during(name("lost replies and resets of"), || {
                for _ in 0..4 {
                    victim.lose_next_reply();
                    lab.let_pass(lasting / 8);
                    victim.reset();
                }
                Ok("its connections were reset".to_owned())
            }),
        }
    }
}

/// Says what a soak came to, in one line, and whether all of I1 to I6 held.
pub(crate) fn summary(segments: &[Outcome], seed: u64, took: Duration) -> (String, bool) {
    let counts = || segments.iter().map(|segment| segment.report.counts);
    let found = |verdict| {
        let those = segments.iter().filter(move |segment| segment.verdict == verdict);
        those.map(|segment| segment.report.findings.len()).sum::<usize>()
    };
    let (rounds, violations) =
        (counts().map(|counts| counts.cycles).sum::<usize>(), found(Verdict::Violation));
    let text = format!(
        "soak {}: {rounds} acquisitions, {} faults, {} stale requests rejected by the store, longest handoff \
         without a fault {} ms, slowest loss notification {} ms after the deadline, {violations} violations of \
         invariants I1 to I6 ({} more due to known limitations), in {:.0} s, seed {seed}",
        segments.first().map(|segment| segment.cell.backend.to_string()).unwrap_or_default(),
        counts().map(|counts| counts.faults).sum::<usize>(),
        counts().map(|counts| counts.refused).sum::<usize>(),
        counts().map(|counts| counts.longest_gap).max().unwrap_or(0) / MS,
        counts().map(|counts| counts.latest_loss).max().unwrap_or(0) / MS,
        found(Verdict::Limit),
        took.as_secs_f64(),
    );
    (text, violations == 0 && rounds > 0)
}
