//! The soak test, which injects concurrent faults while many clients use several locks. It can run for any length of
//! time, in segments that are checked separately.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_cluster::{Behaviour, Direction, eventually};

use crate::{
    agent::Pace,
    backend::Backend,
    event::{Invariant, MS},
    lab::{Agent, BOTH, LOCK, Lab, Load, PACE, ServerSetup, Servers},
    report,
    run::{self, Outcome, Verdict},
    scenarios::{SOAK, Scenario},
    store::Store,
};

const AGENTS: usize = 8;
const LOCKS: [&str; 4] = [LOCK, "orders/43", "stock", "invoices"];
/// The number of faults that can be active concurrently.
const INJECTORS: usize = 3;
const SEGMENT: Duration = Duration::from_secs(30);

/// Runs the soak test on `backend` for `time`. The same seed injects the same faults at about the same times.
pub(crate) fn run(backend: Backend, time: Duration, seed: u64) -> Result<Vec<Outcome>> {
    ensure!(
        SOAK.backends.contains(&backend),
        "the soak test does not support {backend}; use `cargo xtask faults` to run its scenarios"
    );
    let servers = Servers::start(backend, ServerSetup::Durable)?;
    let store = Store::start(true)?;
    let started = Instant::now();
    let mut segments = Vec::new();
    while started.elapsed() < time {
        let seed = seed.wrapping_add(segments.len() as u64);
        servers.repair()?;
        let duration = SEGMENT.min(time.saturating_sub(started.elapsed())).max(Duration::from_secs(5));
        let scenario = Scenario::new(SOAK, backend);
        let mut outcome =
            run::run_once(&servers, &store, &scenario, seed, |lab| run_segment(lab, seed, duration))?;
        // The summary covers these instead: its totals show whether work was done, and the longest handoff how
        // promptly.
        let ignored = [Invariant::Valid, Invariant::Progress, Invariant::Loss, Invariant::Errors];
        outcome.report.findings.retain(|finding| !ignored.contains(&finding.invariant));
        outcome.verdict = run::verdict_for(outcome.scenario.expected, &outcome.report, false);
        report::print_outcome(&outcome);
        // The logs are large, and aren't needed if the segment passed.
        if outcome.verdict == Verdict::Passed {
            (outcome.events, outcome.log) = Default::default();
        }
        segments.push(outcome);
    }
    Ok(segments)
}

fn run_segment(lab: &Lab<'_>, seed: u64, time: Duration) -> Result<()> {
    // A client that is killed is replaced at the same index.
    let clients: Mutex<Vec<Agent>> =
        Mutex::new((0..AGENTS).map(|_| start_contender(lab)).collect::<Result<_>>()?);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let injector = |number| {
            let (clients, stop) = (&clients, &stop);
            scope.spawn(move || Injector::new(lab, clients, seed, number).run(stop))
        };
        let injectors: Vec<_> = (0..INJECTORS).map(injector).collect();
        // why: the segment runs for the requested time
        thread::sleep(time);
        stop.store(true, Ordering::Relaxed);
        injectors.into_iter().try_for_each(|injector| injector.join().expect("a fault injector panicked"))
    })?;
    lab.servers.repair()?;
    lab.finish(&Load::new(clients.into_inner()))
}

/// Starts one more client that contends for all locks.
fn start_contender(lab: &Lab<'_>) -> Result<Agent> {
    let agent = lab.start_agent()?;
    LOCKS.iter().try_for_each(|lock| agent.contend(lock, 1, Pace { hold: 0, jitter: 2, rest: 0, ..PACE }))?;
    Ok(agent)
}

/// Injects a random fault every few seconds, concurrently with other injectors. The first injector targets the servers,
/// and each of the others targets half of the clients, so that none repairs another one's fault.
struct Injector<'a> {
    lab: &'a Lab<'a>,
    clients: &'a Mutex<Vec<Agent>>,
    rng: StdRng,
    number: usize,
    count: u64,
}

impl<'a> Injector<'a> {
    fn new(lab: &'a Lab<'a>, clients: &'a Mutex<Vec<Agent>>, seed: u64, number: usize) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ ((number as u64 + 1) << 48));
        Self { lab, clients, rng, number, count: 0 }
    }

    fn run(mut self, stop: &AtomicBool) -> Result<()> {
        while !stop.load(Ordering::Relaxed) {
            let pause = Duration::from_millis(self.rng.random_range(300..1_500));
            let duration = self.lab.ttl.mul_f64(self.rng.random_range(0.1..2.2));
            self.count += 1;
            if self.number == 0 {
                self.break_server(duration)?
            } else {
                self.break_client(duration)?
            }
            // why: the locks must also be tested without a fault
            thread::sleep(pause);
        }
        Ok(())
    }

    /// Records a fault that lasts for the call of `inject`, which returns the evidence.
    fn record_fault(&self, description: String, inject: impl FnOnce() -> Result<String>) -> Result<()> {
        let fault = self.lab.begin_fault(format!("{description} ({}.{})", self.number, self.count));
        fault.fired(inject()?);
        fault.end();
        Ok(())
    }

    /// Pauses or kills one server, which leaves a quorum if there are several.
    fn break_server(&mut self, duration: Duration) -> Result<()> {
        let index = self.rng.random_range(0..self.lab.servers.count());
        let lab = self.lab;
        let server = self.lab.servers.at(index);
        if self.rng.random_bool(0.6) {
            return self.record_fault(format!("SIGSTOP of server {index}"), || {
                server.pause()?;
                lab.sleep(duration);
                server.resume().map(|()| "it was in state T".to_owned())
            });
        }
        self.record_fault(format!("SIGKILL of server {index}"), || {
            server.kill()?;
            lab.sleep(duration / 4);
            server.restart()?;
            Ok(format!("process {:?} serves", server.pid()))
        })
    }

    /// Injects a fault into one client or its network.
    fn break_client(&mut self, duration: Duration) -> Result<()> {
        let index = 2 * self.rng.random_range(0..AGENTS / 2) + (self.number - 1);
        let fault = self.rng.random_range(0..7);
        let lab = self.lab;
        let victim = self.clients.lock()[index].clone();
        let name = |description: &str| format!("{description} client {}", victim.number);
        let stall = |description: &str, directions: &[Direction], behaviour| {
            self.record_fault(name(description), || {
                let before = victim.bytes(directions);
                victim.set_network(directions, behaviour);
                lab.sleep(duration);
                let held = victim.bytes(directions) - before;
                victim.set_network(directions, Behaviour::Pass);
                Ok(format!("{held} bytes were held back"))
            })
        };
        match fault {
            0 | 1 => self.record_fault(name("SIGSTOP of"), || {
                victim.pause()?;
                lab.sleep(duration);
                victim.resume().map(|()| "it was in state T".to_owned())
            }),
            2 => {
                self.record_fault(name("SIGKILL of"), || {
                    victim.kill().map(|()| "its process has exited".to_owned())
                })?;
                // Another injector may have stopped the server.
                let next = eventually("a new client to connect", SEGMENT, || start_contender(lab))?;
                self.clients.lock()[index] = next;
                Ok(())
            }
            3 => stall("no replies to", &[Direction::ToClient], Behaviour::Stall),
            4 => stall("no network for", &BOTH, Behaviour::Stall),
            5 => stall("late replies to", &[Direction::ToClient], Behaviour::Delay(duration / 8)),
            _ => self.record_fault(name("lost replies and resets of"), || {
                for _ in 0..4 {
                    victim.lose_next_reply();
                    lab.sleep(duration / 8);
                    victim.reset();
                }
                Ok("its connections were reset".to_owned())
            }),
        }
    }
}

/// Returns a one-line summary of a soak test, and whether every segment finished and the invariants I1 to I6 held.
pub(crate) fn summary(segments: &[Outcome], seed: u64, elapsed: Duration) -> (String, bool) {
    let counts = || segments.iter().map(|segment| segment.report.counts);
    let count_findings = |verdict| {
        let matching = segments.iter().filter(move |segment| segment.verdict == verdict);
        matching.map(|segment| segment.report.findings.len()).sum::<usize>()
    };
    let cycles = counts().map(|counts| counts.cycles).sum::<usize>();
    let violations = count_findings(Verdict::Violation);
    let unfinished = segments.iter().filter(|segment| segment.error.is_some()).count();
    let text = format!(
        "soak {}: {cycles} acquisitions, {} faults, {} stale requests rejected by the store, longest handoff \
         without a fault {} ms, slowest loss notification {} ms after the deadline, {violations} violations of \
         invariants I1 to I6 ({} more due to known limitations), {unfinished} unfinished segments, in {:.0} s, \
         seed {seed}",
        segments.first().map(|segment| segment.scenario.backend.to_string()).unwrap_or_default(),
        counts().map(|counts| counts.faults).sum::<usize>(),
        counts().map(|counts| counts.rejected).sum::<usize>(),
        counts().map(|counts| counts.max_handoff).max().unwrap_or(0) / MS,
        counts().map(|counts| counts.max_loss_delay).max().unwrap_or(0) / MS,
        count_findings(Verdict::Limitation),
        elapsed.as_secs_f64(),
    );
    (text, violations + unfinished == 0 && cycles > 0)
}
