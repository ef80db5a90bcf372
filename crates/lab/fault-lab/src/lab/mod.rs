//! What a scenario works with: servers, agents, faults with proofs, and the history of it all.

pub(crate) mod agents;
mod expectations;
pub(crate) mod servers;
pub(crate) mod workload;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Result, bail};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_cluster::{Direction, Proxy};

use crate::{
    agent::{Command, Pace, Setup},
    backend::Backend,
    checker::Rules,
    event::{Answer, ENOUGH, Event, How, LAB, MS, What, now},
    history::History,
    store::{Entry, Store},
};

pub(crate) use agents::{Agent, EARLIER, PATIENCE, Pending, Version};
pub(crate) use servers::{Boot, Servers, redis_name};

use agents::Process;

/// Both ways of a network.
pub(crate) const BOTH: [Direction; 2] = [Direction::ToServer, Direction::ToClient];

/// The lock that most cells are about.
pub(crate) const LOCK: &str = "orders/42";

/// What contenders do unless a cell says otherwise.
pub(crate) const PACE: Pace = Pace { how: How::Wait, hold: 2, jitter: 0, rest: 5, rounds: u64::MAX };

/// A run of one cell.
pub(crate) struct Lab<'a> {
    pub(crate) backend: Backend,
    pub(crate) servers: &'a Servers,
    pub(crate) ttl: Duration,
    pub(crate) prefix: String,
    pub(crate) dice: Mutex<StdRng>,
    pub(crate) history: Arc<History>,
    pub(crate) rules: Rules,
    store: &'a Store,
    agents: Mutex<Vec<Agent>>,
    numbers: AtomicU32,
    /// Whether the clients with even numbers are those of the present version, by the seed.
    even_are_present: bool,
}

/// How an agent differs from others.
#[derive(Clone, Debug, Default)]
pub(crate) struct Special {
    pub(crate) environment: Vec<(&'static str, PathBuf)>,
    /// Instead of the addresses of its proxies.
    pub(crate) urls: Option<String>,
    /// Other servers than those of the lane, behind its proxies.
    pub(crate) servers: Option<Vec<SocketAddr>>,
    /// Both versions in turn, unless given.
    pub(crate) version: Option<Version>,
    /// Overrides the scenario's TTL.
    pub(crate) ttl: Option<Duration>,
    pub(crate) is_named: bool,
}

impl Special {
    /// Returns the settings of a client that only connects to `server`.
    pub(crate) fn at(server: SocketAddr) -> Self {
        Self { servers: Some(vec![server]), ..Self::default() }
    }
}

/// Those who contend while a cell breaks something.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) agents: Vec<Agent>,
    /// What each had open, and how many tasks, while nothing was broken.
    baseline: Vec<Census>,
}

/// What a client has open, and how many tasks.
#[derive(Clone, Copy, Debug)]
struct Census {
    files: usize,
    tasks: u64,
}

/// Something that is broken now.
#[derive(Debug)]
#[must_use = "a fault is ended, or it lasts"]
pub(crate) struct Fault {
    name: String,
    history: Arc<History>,
}

impl Fault {
    /// Says what shows that it really is broken.
    pub(crate) fn fired(&self, proof: impl Into<String>) {
        self.history.note(What::FaultFired { fault: self.name.clone(), proof: proof.into() });
    }

    /// Says that all is whole again.
    pub(crate) fn end(self) {
        self.history.note(What::FaultEnded { fault: self.name });
    }
}

impl<'a> Lab<'a> {
    pub(crate) fn new(
        backend: Backend,
        rules: Rules,
        servers: &'a Servers,
        store: &'a Store,
        seed: u64,
    ) -> Self {
        Self {
            backend,
            servers,
            ttl: Duration::from_nanos(rules.ttl),
            prefix: format!("lab{:08x}", rand::random::<u32>()),
            dice: Mutex::new(StdRng::seed_from_u64(seed)),
            history: Arc::default(),
            rules,
            store,
            agents: Mutex::default(),
            numbers: AtomicU32::new(LAB + 1),
            even_are_present: seed.is_multiple_of(2),
        }
    }

    /// Within which those who wait are served once all is whole.
    pub(crate) fn recovery(&self) -> Duration {
        self.ttl + Duration::from_secs(2)
    }

    /// Starts a client.
    pub(crate) fn agent(&self) -> Result<Agent> {
        self.special_agent(Special::default())
    }

    /// Starts a client that differs from others.
    pub(crate) fn special_agent(&self, special: Special) -> Result<Agent> {
        // On a machine that does much else a request may take longer than it may.
        const TRIES: usize = 3;
        let mut refused = None;
        for _ in 0..TRIES {
            let agent = self.starting_agent(special.clone())?;
            match agent.wait_until_connected()? {
                Ok(_) => return Ok(agent),
                Err(error) => refused = Some(error),
            }
        }
        let (kind, message) = refused.expect("it was tried");
        bail!("an agent could not connect: {kind}: {message}")
    }

    /// Starts a client, and does not wait until it is connected.
    pub(crate) fn starting_agent(&self, special: Special) -> Result<Agent> {
        let mut agents = self.agents.lock();
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        if self.backend.is_local()
            && let Some(first) = agents.first()
        {
            let process = Arc::clone(&first.process);
            let agent = Agent { number, process };
            self.history.add(Event {
                at: now(),
                agent: number,
                what: What::Reply { command: 0, answer: Ok(Answer::Done) },
            });
            agents.push(agent.clone());
            return Ok(agent);
        }
        let targets = special.servers.unwrap_or_else(|| self.servers.addresses());
        let proxies = targets.into_iter().map(Proxy::start).collect::<Result<Vec<_>>>()?;
        let urls = special.urls.unwrap_or_else(|| self.servers.urls(proxies.iter().map(Proxy::address)));
        let setup = Setup {
            agent: number,
            backend: self.backend,
            urls,
            prefix: self.prefix.clone(),
            ttl_ms: special.ttl.unwrap_or(self.ttl).as_millis() as u64,
            is_named: special.is_named,
            store: self.store.address,
            threads: 2,
        };
        let is_present = number.is_multiple_of(2) == self.even_are_present;
        let version = special.version.unwrap_or(if is_present { Version::Present } else { Version::Earlier });
        let process = Process::start(version, &setup, proxies, &special.environment, &self.history)?;
        let agent = Agent { number, process };
        agents.push(agent.clone());
        Ok(agent)
    }

    /// Lets three agents contend for [`LOCK`], and waits until each fault of the cell has something to break.
    pub(crate) fn load(&self) -> Result<Load> {
        self.load_of(3, PACE)
    }

    pub(crate) fn load_of(&self, count: usize, pace: Pace) -> Result<Load> {
        self.start_load((0..count).map(|_| self.agent()).collect::<Result<_>>()?, pace)
    }

    /// The load of a cell with servers of its own.
    pub(crate) fn load_with(&self, special: impl Fn() -> Special) -> Result<Load> {
        self.start_load((0..3).map(|_| self.special_agent(special())).collect::<Result<_>>()?, PACE)
    }

    pub(crate) fn start_load(&self, agents: Vec<Agent>, pace: Pace) -> Result<Load> {
        let mut load = Load::of(agents);
        load.agents.iter().try_for_each(|agent| agent.contend(LOCK, 1, pace))?;
        self.cycles("rounds before the fault", ENOUGH)?;
        load.baseline = load.agents.iter().map(Census::of).collect::<Result<_>>()?;
        Ok(load)
    }

    /// Waits for so many rounds of work from now on.
    pub(crate) fn cycles(&self, what: &str, count: usize) -> Result<()> {
        let from = self.history.len();
        self.history.wait_for_cycles(what, from, count, PATIENCE + self.ttl)
    }

    /// Begins to break something.
    pub(crate) fn fault(&self, name: impl Into<String>) -> Fault {
        let name = name.into();
        self.history.note(What::FaultBegan { fault: name.clone() });
        Fault { name, history: Arc::clone(&self.history) }
    }

    /// Some time between one and two times `least`, by the dice of the seed: faults of one cell come at other phases of
    /// renewals in each run.
    pub(crate) fn about(&self, least: Duration) -> Duration {
        least.mul_f64(self.dice.lock().random_range(1.0..2.0))
    }

    /// Lets time pass that is a part of the fault.
    pub(crate) fn let_pass(&self, time: Duration) {
        // why: a fault lasts for some time, measured in leases
        thread::sleep(time);
    }

    /// Hands over what was written down, in the order of time, and what the store did.
    pub(crate) fn evidence(&self) -> (Vec<Event>, Vec<Entry>) {
        // Where the scenario broke off, those who still wait have waited until now.
        self.history.note(What::Ceased);
        self.agents.lock().clear();
        let mut events = self.history.take();
        events.sort_by_key(|event| event.at);
        (events, self.store.log(&format!("{}/", self.prefix)))
    }
}

impl Census {
    fn of(agent: &Agent) -> Result<Self> {
        let files = std::fs::read_dir(format!("/proc/{}/fd", agent.process.pid()))?.count();
        match agent.ask(Command::Tasks)? {
            Ok(Answer::Count(tasks)) => Ok(Self { files, tasks }),
            other => bail!("agent {} was asked for its tasks, and answered {other:?}", agent.number),
        }
    }
}

impl Load {
    /// A load of agents that contend already.
    pub(crate) fn of(agents: Vec<Agent>) -> Self {
        Self { agents, baseline: Vec::new() }
    }
}

/// Writes down when the lab itself did not get to run, until it is dropped.
pub(crate) struct Ticker {
    stop: Arc<AtomicBool>,
}

impl Ticker {
    pub(crate) fn start(history: &Arc<History>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, history) = (Arc::clone(&stop), Arc::clone(history));
        thread::spawn(move || {
            let mut last = now();
            while !stopped.load(Ordering::Relaxed) {
                // why: the ticker measures how late it is woken
                thread::sleep(Duration::from_millis(10));
                let at = now();
                let nanos = at - last;
                last = at;
                if nanos > 50 * MS {
                    history.add(Event { at, agent: LAB, what: What::Gap { nanos } });
                }
            }
        });
        Self { stop }
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
