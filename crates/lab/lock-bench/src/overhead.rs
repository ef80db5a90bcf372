//! What locks cost that are held, what waiters cost that wait, how soon a dead holder is succeeded, and what it costs
//! when many clients want one key at once and go away without it.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use lock_local::{AnyLocker, LockGuard};
use tokio::{runtime::Runtime, task::JoinSet, time};

use crate::{
    agent::{self, Agent, Orders, SPARE, Task},
    load, locks,
    results::{Burden, Latency, Quartiles},
    setup::{Servers, Setup},
};

/// The leases of locks that are held, as a user has them who chooses nothing.
const TTL: Duration = Duration::from_secs(10);

/// The lease of a holder that is killed.
const SHORT_TTL: Duration = Duration::from_secs(2);

/// How long a waiter has been waiting when its predecessor dies.
const WAITED: Duration = Duration::from_millis(300);

/// Waiters have come to rest when their memory stays as it is for this time.
const QUIET: Duration = Duration::from_millis(500);

/// How many clients want one key at once.
const CONTENDERS: usize = 200;

/// The key that nobody else wants, with which the contested one is compared afterwards.
const CALM: usize = SPARE + 1;

/// How often both have their turn then, and how long a turn is.
const TURNS: (usize, Duration) = (11, Duration::from_millis(20));

/// How a client asks for a key that many want.
#[derive(Clone, Copy)]
pub(crate) enum Way {
    Try,
    TryFor(Duration),
    /// As in a web server whose own client hangs up.
    DropAfter(Duration),
}

pub(crate) const WAYS: [(&str, Way); 5] = [
    ("try_lock", Way::Try),
    ("try_lock_for, 0 ms", Way::TryFor(Duration::ZERO)),
    ("try_lock_for, 20 ms", Way::TryFor(Duration::from_millis(20))),
    ("try_lock_for, 1 s", Way::TryFor(Duration::from_secs(1))),
    ("lock, dropped after 5 ms", Way::DropAfter(Duration::from_millis(5))),
];

impl Way {
    async fn ask(self, locks: AnyLocker) -> lock_local::Result<Option<LockGuard>> {
        let key = load::name(SPARE);
        match self {
            Self::Try => locks.try_lock(key).await,
            Self::TryFor(timeout) => locks.try_lock_for(key, timeout).await,
            Self::DropAfter(patience) => time::timeout(patience, locks.lock(key)).await.ok().transpose(),
        }
    }
}

/// The servers of a setup, and where they are.
pub(crate) struct Place<'a> {
    pub(crate) setup: Setup,
    pub(crate) servers: &'a Servers,
    pub(crate) urls: &'a [String],
    pub(crate) runtime: &'a Runtime,
}

impl Place<'_> {
    fn orders(&self, ttl: Duration, task: Task) -> Orders {
        Orders { setup: self.setup, urls: self.urls.to_vec(), ttl, task }
    }

    pub(crate) fn burden<const N: usize>(
        &self,
        what: String,
        figures: [(&'static str, Option<f64>); N],
    ) -> Burden {
        let told = figures.into_iter().filter_map(|(name, figure)| Some((name, figure?)));
        Burden { setup: self.setup, what, figures: told.collect() }
    }

    fn connect(&self, ttl: Duration) -> Result<AnyLocker> {
        self.runtime.block_on(locks::ours(self.setup, self.urls, ttl))
    }

    /// Has one client hold `count` locks, and measures it for `time`, while it also acquires one more again and again.
    pub(crate) fn held(&self, count: usize, time: Duration) -> Result<Burden> {
        let orders = self.orders(TTL, Task::Hold(count));
        let (mut agent, ready) = Agent::start(&orders).or_else(|_| {
            // What those before left ends with their leases, and may keep the servers busy until then.
            thread::sleep(TTL);
            Agent::start(&orders)
        })?;
        let before = self.servers.requests(false)?;
        agent.begin(time)?;
        let went = agent.went()?;
        let after = self.servers.requests(false)?;
        let sample = went.record.sample();
        let turns: usize = went.record.turns.iter().map(Vec::len).sum();
        // Two requests of the turns beside, three where an acquire is two; the rest keeps what is held.
        let own = turns as u64 * self.setup.requests_of_a_pair();
        let renewals = before.zip(after).map(|(before, after)| (after - before).saturating_sub(own));
        let acquire = Latency::of(&sample.acquire).context("no additional lock was acquired")?;
        let bytes = ready.memory.saturating_sub(ready.base) as f64 / count as f64;
        let figures = [
            ("seconds to acquire them", Some(ready.seconds)),
            ("bytes each", Some(bytes)),
            ("tasks", Some(ready.tasks as f64)),
            ("requests/s to keep them", renewals.map(|renewals| renewals as f64 / (sample.seconds * 1.125))),
            ("% CPU", Some(100.0 * sample.cpu / sample.seconds)),
            ("µs to acquire one more, p50", Some(acquire.p50)),
            ("µs to acquire one more, p99", Some(acquire.p99)),
            ("lost", Some(went.lost as f64)),
        ];
        Ok(self.burden(format!("{count} locks held by one client"), figures))
    }

    /// Has `count` callers wait in one client, each for a key that another holds.
    pub(crate) fn idle(&self, count: usize, time: Duration) -> Result<Burden> {
        let holder = self.connect(TTL)?;
        let guards = self.runtime.block_on(agent::hold(&holder, 0, count))?;
        let (mut agent, ready) = Agent::start(&self.orders(TTL, Task::Wait(count)))?;
        let bytes = until_quiet(&agent)?.saturating_sub(ready.base);
        let before = self.servers.requests(false)?;
        agent.begin(time)?;
        let record = agent.went()?.record;
        let after = self.servers.requests(false)?;
        drop((agent, guards));
        self.runtime.block_on(holder.close());
        let seconds = (record.end - record.start) as f64 / 1e9;
        let figures = [
            ("bytes each", Some(bytes as f64 / count as f64)),
            ("tasks", Some(ready.tasks as f64)),
            ("requests/s", before.zip(after).map(|(before, after)| (after - before) as f64 / seconds)),
            ("% CPU", Some(100.0 * record.cpu.as_secs_f64() / seconds)),
        ];
        Ok(self.burden(format!("{count} callers that wait in one client"), figures))
    }

    /// Kills the holder of a key for which another waits, `rounds` times.
    pub(crate) fn recovery(&self, rounds: usize) -> Result<Burden> {
        let next = self.connect(SHORT_TTL)?;
        let mut times = Vec::new();
        for round in 0..rounds {
            let (mut agent, _) = Agent::start(&self.orders(SHORT_TTL, Task::Hold(1)))?;
            let waiter = next.clone();
            let waiting = async move { (waiter.lock(load::name(agent::first_of(1))).await, Instant::now()) };
            let waiting = self.runtime.spawn(waiting);
            // At different points between two renewals.
            thread::sleep(WAITED + SHORT_TTL / 3 * u32::try_from(round)? / u32::try_from(rounds)?);
            agent.kill()?;
            let killed = Instant::now();
            let (guard, acquired) = self.runtime.block_on(waiting)?;
            times.push((acquired - killed).as_secs_f64() * 1e3);
            self.runtime.block_on(guard?.release())?;
        }
        self.runtime.block_on(next.close());
        let median = Quartiles::of(&times).context("there is at least one round")?.median;
        let slowest = times.iter().copied().fold(0.0, f64::max);
        let what = format!("the death of a holder with a lease of {SHORT_TTL:?}");
        Ok(self.burden(what, [("ms to the next holder, median", Some(median)), ("at worst", Some(slowest))]))
    }

    /// Sells a key that many want, as buyers want the last seat, again and again for `time`.
    pub(crate) fn contest(&self, (name, way): &(&str, Way), time: Duration) -> Result<Burden> {
        let alone = &self.connect(TTL)?;
        let locks = self.connect(TTL)?;
        let (requests, cpu) = (self.servers.requests(false)?, self.servers.cpu()?);
        let (mut sold, mut refused, mut failed) = (0_u32, 0_u32, 0_u32);
        let started = Instant::now();
        while started.elapsed() < time {
            let asking = (0..CONTENDERS).map(|_| (*way).ask(locks.clone()));
            let answers = self.runtime.block_on(async { asking.collect::<JoinSet<_>>().join_all().await });
            let mut guards = Vec::new();
            for answer in answers {
                match answer {
                    Ok(Some(guard)) => guards.push(guard),
                    Ok(None) => refused += 1,
                    Err(_) => failed += 1,
                }
            }
            ensure!(guards.len() <= 1, "{} clients held the key concurrently", guards.len());
            sold += guards.len() as u32;
            // The buyer holds the key until all others have gone.
            for guard in guards {
                self.runtime.block_on(guard.release())?;
            }
        }
        // It waits for the undo of all that was given up on.
        self.runtime.block_on(locks.close());
        let each = |sum: f64| sum / f64::from(sold.max(1));
        let requests =
            requests.zip(self.servers.requests(false)?).map(|(before, after)| (after - before) as f64);
        let cpu = cpu.zip(self.servers.cpu()?).map(|(before, after)| each((after - before) * 1e6));
        let ratio = |_| Ok(self.pair(alone, SPARE)? / self.pair(alone, CALM)?);
        let ratios = (0..TURNS.0).map(ratio).collect::<Result<Vec<_>>>()?;
        self.runtime.block_on(alone.close());
        let later = Quartiles::of(&ratios).context("there are turns")?.median;
        let figures = [
            ("sold", Some(f64::from(sold))),
            ("refused", Some(f64::from(refused))),
            ("failed", Some(f64::from(failed))),
            ("requests for one sold", requests.map(each)),
            ("µs of the servers' processors for it", cpu),
            ("a later pair, by one of another key", Some(later)),
        ];
        Ok(self.burden(format!("{CONTENDERS} clients that want one key by {name}"), figures))
    }

    /// Returns what a pair of a client alone costs: processor time of the servers, or time if they do not tell it.
    fn pair(&self, alone: &AnyLocker, key: usize) -> Result<f64> {
        let (started, cpu) = (Instant::now(), self.servers.cpu()?);
        let pairs = self.runtime.block_on(async {
            let mut pairs = 0.0;
            while started.elapsed() < TURNS.1 {
                alone.lock(load::name(key)).await?.release().await?;
                pairs += 1.0;
            }
            anyhow::Ok(pairs)
        })?;
        let time = started.elapsed().as_secs_f64();
        Ok(cpu.zip(self.servers.cpu()?).map_or(time, |(before, after)| after - before) / pairs)
    }
}

/// Waits until all have entered their queues, and returns the memory of the agent.
fn until_quiet(agent: &Agent) -> Result<u64> {
    const TRIES: usize = 120;
    let mut last = None;
    for _ in 0..TRIES {
        thread::sleep(QUIET);
        let memory = agent.memory()?;
        // Within two percent: what keeps clients alive goes on.
        if last.is_some_and(|last: u64| memory.abs_diff(last) * 50 < memory) {
            return Ok(memory);
        }
        last = Some(memory);
    }
    bail!("the waiters' memory use did not settle within a minute")
}
