//! The cases that measure the cost of held locks, of idle waiters and of a race for one key, and the time to recover
//! from a dead holder.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use lock_local::{AnyLocker, LockGuard, OptionalExt};
use tokio::{runtime::Runtime, task::JoinSet, time};

use crate::{
    agent::{self, Agent, AgentConfig, SPARE_KEY, Task},
    load, locks,
    results::{Latency, Measurement, Quartiles},
    setup::{Servers, Setup},
};

/// The TTL of held locks, which is the lockers' default.
const TTL: Duration = Duration::from_secs(10);

/// The TTL of a holder that will be killed.
const SHORT_TTL: Duration = Duration::from_secs(2);

/// How long a waiter waits, at least, before the holder is killed.
const MIN_WAIT_BEFORE_KILL: Duration = Duration::from_millis(300);

/// The waiters have settled once their memory use is stable for this long.
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);

/// The number of clients that race for one key.
const CONTENDERS: usize = 200;

/// An otherwise unused key, which is compared with the contended key after the race.
const UNCONTENDED_KEY: usize = SPARE_KEY + 1;

/// The number of times that the two keys are compared.
const COMPARISON_ROUNDS: usize = 11;

/// How long each key is measured in one comparison.
const COMPARISON_TIME: Duration = Duration::from_millis(20);

/// How a client tries to acquire a contended key.
#[derive(Clone, Copy)]
pub(crate) enum AcquireMethod {
    Try,
    TryFor(Duration),
    /// Cancels the acquire, as a web server does when its own client disconnects.
    DropAfter(Duration),
}

pub(crate) const ACQUIRE_METHODS: [(&str, AcquireMethod); 5] = [
    ("try_lock", AcquireMethod::Try),
    ("lock_timeout, 0 ms", AcquireMethod::TryFor(Duration::ZERO)),
    ("lock_timeout, 20 ms", AcquireMethod::TryFor(Duration::from_millis(20))),
    ("lock_timeout, 1 s", AcquireMethod::TryFor(Duration::from_secs(1))),
    ("lock, dropped after 5 ms", AcquireMethod::DropAfter(Duration::from_millis(5))),
];

impl AcquireMethod {
    async fn acquire(self, locks: AnyLocker) -> lock_local::Result<Option<LockGuard>> {
        let key = load::key_name(SPARE_KEY);
        match self {
            Self::Try => locks.try_lock(key).await.optional(),
            Self::TryFor(timeout) => locks.lock_timeout(key, timeout).await.optional(),
            Self::DropAfter(timeout) => time::timeout(timeout, locks.lock(key)).await.ok().transpose(),
        }
    }
}

/// The running servers of a setup, with the URLs and the runtime that clients use.
pub(crate) struct Testbed<'a> {
    pub(crate) setup: Setup,
    pub(crate) servers: &'a Servers,
    pub(crate) urls: &'a [String],
    pub(crate) runtime: &'a Runtime,
}

impl Testbed<'_> {
    fn agent_config(&self, ttl: Duration, task: Task) -> AgentConfig {
        AgentConfig { setup: self.setup, urls: self.urls.to_vec(), ttl, task }
    }

    pub(crate) fn measurement<const N: usize>(
        &self,
        description: String,
        metrics: [(&'static str, Option<f64>); N],
    ) -> Measurement {
        let available = metrics.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        Measurement { setup: self.setup, description, metrics: available.collect() }
    }

    fn connect(&self, ttl: Duration) -> Result<AnyLocker> {
        self.runtime.block_on(locks::ours(self.setup, self.urls, ttl))
    }

    /// Measures a client that holds `count` locks while it repeatedly locks and unlocks one more key.
    pub(crate) fn held(&self, count: usize) -> Result<Measurement> {
        let agent_config = self.agent_config(TTL, Task::Hold(count));
        let (mut agent, ready) = Agent::start(&agent_config).or_else(|_| {
            // Leftovers of earlier measurements can keep the servers busy until their leases expire.
            thread::sleep(TTL);
            Agent::start(&agent_config)
        })?;
        // why: on etcd, a holder opens its watch shortly after the acquire, and that request is not a renewal.
        thread::sleep(Duration::from_secs(1));
        let before = self.servers.requests(false)?;
        // Together with the warm-up, this lasts one TTL. That covers whole renewal periods, and a lease that isn't
        // renewed expires.
        agent.start_run(TTL * 8 / 9)?;
        let result = agent.finish_run()?;
        let after = self.servers.requests(false)?;
        let sample = result.record.sample();
        let cycles: usize = result.record.timings.iter().map(Vec::len).sum();
        // Subtract the requests for the additional key. The rest are renewals.
        let cycle_requests = cycles as u64 * self.setup.requests_per_cycle();
        let renewals =
            before.zip(after).map(|(before, after)| (after - before).saturating_sub(cycle_requests));
        let acquire = Latency::of(&sample.acquire).context("no additional lock was acquired")?;
        let bytes = ready.memory.saturating_sub(ready.base) as f64 / count as f64;
        let metrics = [
            ("seconds to acquire them", Some(ready.seconds)),
            ("bytes each", Some(bytes)),
            ("tasks", Some(ready.tasks as f64)),
            // The request count includes the warm-up, which adds an eighth to the measured time.
            ("requests/s to keep them", renewals.map(|renewals| renewals as f64 / (sample.seconds * 1.125))),
            ("% CPU", Some(100.0 * sample.cpu / sample.seconds)),
            ("µs to acquire one more, p50", Some(acquire.p50)),
            ("µs to acquire one more, p99", Some(acquire.p99)),
            ("lost", Some(result.lost as f64)),
        ];
        Ok(self.measurement(format!("{count} locks held by one client"), metrics))
    }

    /// Measures a client with `count` callers, each of which waits for a key that another client holds.
    pub(crate) fn idle(&self, count: usize, duration: Duration) -> Result<Measurement> {
        let holder = self.connect(TTL)?;
        let guards = self.runtime.block_on(agent::hold(&holder, 0, count))?;
        let (mut agent, ready) = Agent::start(&self.agent_config(TTL, Task::Wait(count)))?;
        let bytes = settled_memory(&agent)?.saturating_sub(ready.base);
        let before = self.servers.requests(false)?;
        agent.start_run(duration)?;
        let record = agent.finish_run()?.record;
        let after = self.servers.requests(false)?;
        drop((agent, guards));
        self.runtime.block_on(holder.close());
        let seconds = (record.end - record.start) as f64 / 1e9;
        let metrics = [
            ("bytes each", Some(bytes as f64 / count as f64)),
            ("tasks", Some(ready.tasks as f64)),
            ("requests/s", before.zip(after).map(|(before, after)| (after - before) as f64 / seconds)),
            ("% CPU", Some(100.0 * record.cpu.as_secs_f64() / seconds)),
        ];
        Ok(self.measurement(format!("{count} callers that wait in one client"), metrics))
    }

    /// Kills a key's holder `rounds` times, and measures how long it takes until a waiter has the lock.
    pub(crate) fn recovery(&self, rounds: usize) -> Result<Measurement> {
        let successor = self.connect(SHORT_TTL)?;
        let mut times = Vec::new();
        for round in 0..rounds {
            let (mut agent, _) = Agent::start(&self.agent_config(SHORT_TTL, Task::Hold(1)))?;
            let waiter = successor.clone();
            let acquire =
                async move { (waiter.lock(load::key_name(agent::first_held_key(1))).await, Instant::now()) };
            let acquire = self.runtime.spawn(acquire);
            // Each round kills the holder at a different point between two renewals.
            thread::sleep(
                MIN_WAIT_BEFORE_KILL + SHORT_TTL / 3 * u32::try_from(round)? / u32::try_from(rounds)?,
            );
            agent.kill()?;
            let killed = Instant::now();
            let (guard, acquired) = self.runtime.block_on(acquire)?;
            times.push((acquired - killed).as_secs_f64() * 1e3);
            self.runtime.block_on(guard?.release())?;
        }
        self.runtime.block_on(successor.close());
        let median = Quartiles::of(&times).context("there is at least one round")?.median;
        let slowest = times.iter().copied().fold(0.0, f64::max);
        let description = format!("the death of a holder with a lease of {SHORT_TTL:?}");
        Ok(self.measurement(
            description,
            [("ms to the next holder, median", Some(median)), ("at worst", Some(slowest))],
        ))
    }

    /// Repeatedly lets many clients race for one key, like buyers for the last seat. The losers give up.
    pub(crate) fn contest(
        &self,
        (name, method): &(&str, AcquireMethod),
        duration: Duration,
    ) -> Result<Measurement> {
        let probe = &self.connect(TTL)?;
        let locks = self.connect(TTL)?;
        let requests = self.servers.requests(false)?;
        let cpu = self.servers.cpu()?;
        let mut won = 0_u32;
        let mut gave_up = 0_u32;
        let mut failed = 0_u32;
        let started = Instant::now();
        while started.elapsed() < duration {
            let attempts = (0..CONTENDERS).map(|_| (*method).acquire(locks.clone()));
            let results = self.runtime.block_on(async { attempts.collect::<JoinSet<_>>().join_all().await });
            let mut guards = Vec::new();
            for result in results {
                match result {
                    Ok(Some(guard)) => guards.push(guard),
                    Ok(None) => gave_up += 1,
                    Err(_) => failed += 1,
                }
            }
            ensure!(guards.len() <= 1, "{} clients held the key concurrently", guards.len());
            won += guards.len() as u32;
            // The winner holds the key until all the others have given up.
            for guard in guards {
                self.runtime.block_on(guard.release())?;
            }
        }
        // Closing waits for the cleanup of all abandoned acquires.
        self.runtime.block_on(locks.close());
        let per_win = |sum: f64| sum / f64::from(won.max(1));
        let requests =
            requests.zip(self.servers.requests(false)?).map(|(before, after)| (after - before) as f64);
        let cpu = cpu.zip(self.servers.cpu()?).map(|(before, after)| per_win((after - before) * 1e6));
        let ratio = |_| Ok(self.cycle_cost(probe, SPARE_KEY)? / self.cycle_cost(probe, UNCONTENDED_KEY)?);
        let ratios = (0..COMPARISON_ROUNDS).map(ratio).collect::<Result<Vec<_>>>()?;
        self.runtime.block_on(probe.close());
        let cost_ratio = Quartiles::of(&ratios).context("there are turns")?.median;
        let metrics = [
            ("sold", Some(f64::from(won))),
            ("refused", Some(f64::from(gave_up))),
            ("failed", Some(f64::from(failed))),
            ("requests for one sold", requests.map(per_win)),
            ("µs of the servers' processors for it", cpu),
            ("a later pair, by one of another key", Some(cost_ratio)),
        ];
        Ok(self.measurement(format!("{CONTENDERS} clients that want one key by {name}"), metrics))
    }

    /// Returns the seconds of server CPU time per uncontended cycle, or of elapsed time if servers don't report that.
    fn cycle_cost(&self, probe: &AnyLocker, key: usize) -> Result<f64> {
        let started = Instant::now();
        let cpu = self.servers.cpu()?;
        let cycles = self.runtime.block_on(async {
            let mut cycles = 0.0;
            while started.elapsed() < COMPARISON_TIME {
                probe.lock(load::key_name(key)).await?.release().await?;
                cycles += 1.0;
            }
            anyhow::Ok(cycles)
        })?;
        let elapsed = started.elapsed().as_secs_f64();
        Ok(cpu.zip(self.servers.cpu()?).map_or(elapsed, |(before, after)| after - before) / cycles)
    }
}

/// Waits until all waiters have joined their queues, and returns the agent's memory use.
fn settled_memory(agent: &Agent) -> Result<u64> {
    const MAX_ATTEMPTS: usize = 120;
    let mut last = None;
    for _ in 0..MAX_ATTEMPTS {
        thread::sleep(SETTLE_INTERVAL);
        let memory = agent.memory()?;
        // Allow a change of two percent, because keepalives continue in the background.
        if last.is_some_and(|last: u64| memory.abs_diff(last) * 50 < memory) {
            return Ok(memory);
        }
        last = Some(memory);
    }
    bail!("the waiters' memory use did not settle within a minute")
}
