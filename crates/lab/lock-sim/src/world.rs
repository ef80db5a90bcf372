//! One run: processes, servers and the network between them, in rounds of faults and of calm.

use std::{collections::BTreeMap, sync::mpsc};

use serde::{Deserialize, Serialize};

use crate::{
    checker,
    events::{self, Source},
    faults::Weather,
    host::Host,
    locks::{Backend, Lock, Setting},
    machine,
    network::{self, Network},
    process::Process,
    rng::Dice,
    trace::tell,
    verdict,
    workload::{KEYS, Workload},
};

/// What a run tells those who started it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) failure: Option<String>,
    /// What happened, by name.
    pub(crate) events: Vec<String>,
    /// How long the run took by its own clock, in milliseconds.
    pub(crate) time: u64,
    pub(crate) counts: BTreeMap<String, u64>,
}

/// A run that is under way.
#[derive(Debug)]
pub(crate) struct World {
    setting: Setting,
    processes: Vec<Process>,
    dice: Dice,
    /// In milliseconds.
    now: u64,
    /// When the last fault had ended, and each attempt to connect whose bytes vanished. In microseconds.
    settled: u64,
    /// Until when tickets were abandoned outside a storm, in microseconds. Both a killed process and a cancelled
    /// `try_acquire` leave their offers to expire.
    abandoning_until: u64,
}

/// For how many milliseconds faults come at most in all rounds of a run.
const STORMS: u64 = 24_000;

/// The same for the storm before the lockers are closed.
const LAST_STORM: u64 = 1000;

/// How many times in a run the processes are asked to shut down gracefully.
const SHUTDOWNS: usize = 8;

/// For how long nothing may be left of the last use of a lock: an undo pauses for a second at most, and then takes two
/// request timeouts at most.
const GRACE: u64 = 1500;

/// After how many milliseconds an unused reservation has moved to the next waiter.
const RESERVATION_PASSED_ON: u64 = 530;

/// How long a free key may stay free while somebody waits for it. A reservation for a waiter that has gone lasts half a
/// second.
const MOST_FREE: u64 = 1500;

/// The same for a permit. If no release announces it, waiters find it with their first poll after the last scan has
/// expired, which takes up to two seconds.
const MOST_FREE_PERMIT: u64 = 2500;

/// The same on a single Redis server with different TTLs. A waiter that isn't first polls every five seconds, in case
/// the key has gone to a holder with a shorter lease.
const MOST_FREE_MIXED: u64 = 5200;

/// Simulates a run.
pub(crate) fn simulate(lock: Lock, seed: u64) -> Outcome {
    let mut dice = Dice::new(seed);
    machine::simulate(dice.fork());
    let mut world = World::new(Setting::choose(lock, &mut dice), dice);
    // The first failure ends the run, and is kept.
    let _ = world.run();
    Outcome {
        failure: verdict::failure(),
        events: events::happened().iter().map(ToString::to_string).collect(),
        time: world.now,
        counts: verdict::counts(),
    }
}

impl World {
    pub(crate) fn new(setting: Setting, mut dice: Dice) -> Self {
        tell(|| format!("{setting:?}"));
        let mut host = |number| Host::new(number, setting.epoch, setting.logs, &mut dice);
        let hosts = (0..setting.servers).map(&mut host).collect();
        let mut network = Network::new(dice.number(), setting.processes, hosts);
        network.ttls = (0..setting.processes).map(|process| setting.of(process).ttl).collect();
        network.request_timeout = setting.request_timeout;
        network.weak = setting.weak();
        network.operator = setting.operator;
        network::with(|present| *present = network);
        let processes = (0..setting.processes).map(|number| Process::new(number, &setting, dice.fork()));
        Self { processes: processes.collect(), setting, dice, now: 1, settled: 0, abandoning_until: 0 }
    }

    /// Lets a millisecond pass, or some if nothing is on the way. Returns `None` after a failure.
    fn tick(&mut self) -> Option<()> {
        network::run(self.now * 1000);
        // In each tick, since the last request of a storm meets its fault only in the tick after the storm.
        let last_loss = network::with(|network| network.last_loss);
        self.settled = self.settled.max(last_loss + 4 * self.setting.request_timeout * 1000);
        let is_quiet = network::with(|network| network.is_quiet_until((self.now + 5) * 1000));
        let step = if is_quiet { 5 } else { 1 };
        let count = self.processes.len();
        let first = self.dice.index(count);
        for place in 0..count {
            self.processes[(first + place) % count].run(self.now, step);
        }
        let clocks: Vec<_> = self.processes.iter().map(|process| process.clocks).collect();
        checker::look(&clocks);
        if checker::is_calm() && self.now * 1000 > self.settled {
            if self.setting.workload == Workload::Permits {
                checker::look_for_waiters(MOST_FREE_PERMIT * 1000);
                checker::offers::look(
                    self.settled.max(self.abandoning_until) + 2 * self.setting.request_timeout * 1000,
                );
            } else if self.setting.backend == Backend::Setnx && self.setting.has_mixed_ttls() {
                checker::look_for_waiters(MOST_FREE_MIXED * 1000);
            } else {
                checker::look_for_waiters(MOST_FREE * 1000);
            }
            // In a queue with sessions, the entry of a killed writer stays until its session expires.
            if self.setting.backend != Backend::Queue || network::with(|network| network.dead.is_empty()) {
                checker::readers::look(MOST_FREE * 1000);
            }
            match self.setting.backend {
                Backend::Setnx => checker::look_for_places(MOST_FREE * 1000),
                // One renewal learns of the missing vote, and the next one asks for it.
                Backend::Redlock => checker::look_for_votes(&clocks, self.setting.ttl * 1000),
                Backend::Queue => {}
            }
        }
        self.now += step;
        verdict::failure().is_none().then_some(())
    }

    pub(crate) fn pass(&mut self, time: u64) -> Option<()> {
        let end = self.now + time;
        while self.now < end {
            self.tick()?;
        }
        Some(())
    }

    /// Lets time pass until `is_done`. Fails after `limit` milliseconds.
    fn pass_until(&mut self, limit: u64, late: &str, is_done: impl Fn() -> bool) -> Option<()> {
        let end = self.now + limit;
        while !is_done() {
            if self.now > end {
                let busy = checker::with(|checker| format!("{:?}", checker.busy));
                verdict::fail(format!("{late} within {limit} ms; {busy}"));
                return None;
            }
            self.tick()?;
        }
        Some(())
    }

    fn run(&mut self) -> Option<()> {
        // While the servers are set up, more than a minority may be without a vote.
        checker::with(|checker| checker.is_over = self.setting.spares_majority);
        self.wait_for_lockers()?;
        for round in 0..self.setting.rounds {
            tell(|| format!("--- round {round}"));
            self.storm(STORMS / self.setting.rounds)?;
            tell(|| "--- all is whole again".to_owned());
            self.calm()?;
        }
        self.shut_down_gracefully()?;
        self.close()
    }

    fn wait_for_lockers(&mut self) -> Option<()> {
        let count = self.processes.len();
        self.pass_until(20_000, "start: not all processes have a locker", || {
            checker::with(|checker| checker.lockers.len() == count)
        })
    }

    /// Makes busy processes shut down and start again, without any faults.
    fn shut_down_gracefully(&mut self) -> Option<()> {
        tell(|| "--- processes shut down gracefully".to_owned());
        checker::with(|checker| checker.is_over = false);
        for _ in 0..SHUTDOWNS {
            checker::with(|checker| checker.shutdown.clone()).notify_waiters();
            let time = self.dice.between(20, 200);
            self.abandoning_until = (self.now + time) * 1000;
            self.pass(time)?;
        }
        self.wait_for_lockers()?;
        self.end_all()
    }

    fn storm(&mut self, longest: u64) -> Option<()> {
        checker::with(|checker| (checker.calm_since, checker.is_over) = (None, false));
        let end = self.now + self.dice.between(100, longest);
        let mut weather = Weather::choose(self.now, &self.setting, &mut self.dice);
        while self.now < end {
            self.tick()?;
            weather.pass(self.now, &self.setting, &mut self.processes, &mut self.dice);
        }
        network::with(Network::heal);
        self.settled = self.now * 1000;
        self.processes.iter_mut().for_each(|process| process.wake(self.now));
        checker::with(|checker| checker.calm_since = Some(self.now * 1000));
        Some(())
    }

    /// After the last fault, waiters are served and nothing is left of who has ended.
    fn calm(&mut self) -> Option<()> {
        checker::with(|checker| {
            (checker.free_since, checker.unplaced_since, checker.blocked_since) = Default::default()
        });
        let end = self.now + self.dice.skewed(STORMS / self.setting.rounds);
        while self.now < end {
            self.tick()?;
        }
        if let Some(process) = self.setting.short_leases
            && self.dice.one_in(2)
            && !self.setting.spares_majority
            && events::happens(Source::Faults)
        {
            self.kill_last_holder(process)?;
        }
        self.end_all()
    }

    /// Stops new requests, and kills `process` as soon as it holds a lock. The remaining waiters then have to notice by
    /// themselves that its lease has expired.
    fn kill_last_holder(&mut self, process: usize) -> Option<()> {
        self.wind_down(|| checker::is_holder(process))?;
        if checker::is_holder(process) {
            tell(|| format!("FAULT: p{process} is killed"));
            self.processes[process].kill(&self.setting, false);
            self.abandoning_until = self.now * 1000;
        }
        Some(())
    }

    /// Stops new requests, and waits until the programs are idle or `is_done`.
    fn wind_down(&mut self, is_done: impl Fn() -> bool) -> Option<()> {
        tell(|| "--- no new requests".to_owned());
        checker::with(|checker| checker.is_over = true);
        self.pass_until(60_000, "idle: not all callers have an answer", || {
            is_done() || checker::with(|checker| checker.busy.is_empty())
        })
    }

    /// Lets nobody begin anything, until the programs are idle and nothing is left of them.
    fn end_all(&mut self) -> Option<()> {
        let Setting { ttl, request_timeout, rounds, .. } = self.setting;
        self.wind_down(|| false)?;
        let reservations: Option<u64> =
            network::with(|network| KEYS.iter().map(|key| network.undetectably_dead(key)).max());
        self.pass(reservations.unwrap_or_default() * RESERVATION_PASSED_ON)?;
        // A holder that was killed keeps its keys until the lease ends.
        let dead = network::with(|network| std::mem::take(&mut network.dead));
        self.pass(GRACE + 2 * request_timeout + if dead.is_empty() { 0 } else { ttl })?;
        // By then each connection that broke was noticed, and no server is taken for silent.
        let remains = network::with(|network| network.remains(self.settled + 2 * request_timeout * 1000));
        if !remains.is_empty() {
            verdict::fail(format!("remains: nobody uses a lock any more, and the servers have {remains:?}"));
        }
        network::with(|network| network.turns.clear());
        // An undo is given up after a TTL, which a storm may outlast. Nor does anybody look after the key then.
        let may_give_up = |process: &usize| self.setting.of(*process).ttl < STORMS / rounds + GRACE;
        let giving_up: Vec<usize> = (0..self.processes.len()).filter(may_give_up).collect();
        let wrong = network::with(|network| {
            let excused = [&*dead, &giving_up].concat();
            let unwatched = network.handed_on.settle(self.setting.servers, self.settled, &excused);
            network.claims.settle(&dead, &giving_up, &network.connections).or(unwatched)
        });
        wrong.filter(|_| self.setting.backend != Backend::Queue).into_iter().for_each(verdict::fail);
        verdict::failure().is_none().then_some(())
    }

    /// Closes all lockers at the end of a last storm, with callers that wait and hold, and requests under way.
    fn close(&mut self) -> Option<()> {
        tell(|| "--- a last storm, and all close their lockers".to_owned());
        self.storm(LAST_STORM)?;
        checker::with(|checker| checker.closing.extend(0..self.processes.len()));
        checker::with(|checker| checker.is_over = true);
        let (sender, closed) = mpsc::channel::<()>();
        for process in &self.processes {
            let sender = sender.clone();
            process.close(move || drop(sender));
        }
        drop(sender);
        let is_closed = || closed.try_recv() == Err(mpsc::TryRecvError::Disconnected);
        self.pass_until(self.setting.ttl.max(5000), "close: `close` does not end", is_closed)?;
        self.end_all()
    }
}
