//! A random workload that uses all features on the same few keys.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use lock_core::{
    ErrorKind, Evict, FencingToken, Leadership, LockGuard, Once, OptionalExt, Result, Run, Term,
    inspect::Identity,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::time::{self, Instant};

use super::{Agent, emit, emit_at, error_parts};
use crate::event::{EventKind, Feature, Invariant, MS, Nanos, Stage, now};

/// All keys of the workload. The last three are the permits of the semaphore `a`.
pub(crate) const KEYS: [&str; 6] = ["a", "b/c", "d", "a#permit0", "a#permit1", "a#permit2"];
const PLAIN_KEYS: &[&str] = KEYS.split_at(3).0;
const PERMIT_KEYS: &[&str] = KEYS.split_at(3).1;
const KEYS_WITH_READERS: &[&str] = KEYS.split_at(2).0;
pub(crate) const KEYS_WITHOUT_READERS: &[&str] = KEYS.split_at(2).1;

/// All locks are detached with this ticket, as if every message were delivered to every client.
const TICKET: &str = "job";

const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// Runs random operations until the workload is stopped or the locker is closed.
pub(super) async fn run(agent: Arc<Agent>, features: Vec<Feature>, seed: u64) {
    let mut seeds = StdRng::seed_from_u64(seed);
    while !agent.is_stopping.load(Ordering::Relaxed) {
        // Each operation has its own generator, so that its outcome doesn't affect the choice of later operations.
        let mut random = StdRng::from_rng(&mut seeds);
        let operation = Operation::choose(&agent, &features, &mut random);
        if let Err(error) = operation.run(&mut random).await {
            match error.kind() {
                ErrorKind::Closed => return,
                ErrorKind::Lost | ErrorKind::Unavailable => {}
                _ => operation
                    .fail(Invariant::Errors, format!("a fault never causes {:?}", error_parts(&error))),
            }
        }
        // why: keys must sometimes be free, and a client whose requests fail must not spin
        time::sleep(Duration::from_millis(random.random_range(0..20))).await;
    }
}

/// Tries to evict the holder of `key`, and returns whether it did.
pub(super) async fn evict(agent: &Agent, key: &str, immediately: bool) -> Result<bool> {
    let Some(holder) = agent.locker.holder(key).await? else { return Ok(false) };
    if immediately {
        emit(
            agent.setup.agent,
            EventKind::Evicting { lock: key.to_owned(), token: holder.fencing_token.get() },
        );
    }
    let mode = if immediately { Evict::AtOnce } else { Evict::ToldFirst };
    agent.locker.evict(&holder, mode, Identity::here("operator")).await
}

fn pick<T: Copy>(choices: &[T], random: &mut StdRng) -> T {
    *choices.choose(random).expect("the list is not empty")
}

/// Which variant of an acquire method is called.
#[derive(Clone, Copy)]
enum Call {
    Wait,
    Try,
    Timeout,
    /// Waits, but drops the future after this many polls, or at the timeout.
    Cancel(u32),
}

/// One acquire, and what is done with its guard.
struct Operation<'a> {
    agent: &'a Agent,
    feature: Feature,
    call: Call,
    invoked: Nanos,
    timeout: Duration,
    hold_time: Duration,
}

impl<'a> Operation<'a> {
    fn choose(agent: &'a Agent, features: &[Feature], random: &mut StdRng) -> Self {
        let cancel = Call::Cancel(random.random_range(1..=4));
        Self {
            agent,
            feature: pick(features, random),
            call: pick(&[Call::Wait, Call::Wait, Call::Try, Call::Timeout, cancel], random),
            invoked: now(),
            timeout: Duration::from_millis(random.random_range(0..60)),
            hold_time: Duration::from_millis(match random.random_range(0..200) {
                // Long enough for a renewal.
                0 => agent.setup.ttl_ms * 2 / 5,
                1..50 => 0,
                _ => random.random_range(0..agent.setup.ttl_ms / 100),
            }),
        }
    }

    async fn run(&self, random: &mut StdRng) -> Result<()> {
        let locks = &self.agent.locker;
        let guard: Option<LockGuard> = match self.feature {
            Feature::Exclusive => {
                let key = pick(&KEYS, random);
                self.acquire(locks.lock(key), locks.try_lock(key), locks.lock_timeout(key, self.timeout))
                    .await?
            }
            Feature::Shared => {
                let key = pick(KEYS_WITH_READERS, random);
                let timed = locks.lock_shared_timeout(key, self.timeout);
                self.acquire(locks.lock_shared(key), locks.try_lock_shared(key), timed).await?
            }
            Feature::Semaphore => self.permit(random.random_range(1..=3)).await?,
            Feature::SeveralPermits => return self.several_permits(random).await,
            Feature::Resume => self.resume(random).await?,
            Feature::LockAll => {
                // It takes three keys for some to be requested together.
                let count = random.random_range(2..=3);
                return self.lock_all(PLAIN_KEYS.sample(random, count).copied().collect()).await;
            }
            Feature::Lead if random.random() => {
                return self.observe_leadership(pick(PLAIN_KEYS, random)).await;
            }
            Feature::Lead => return self.lead(pick(PLAIN_KEYS, random)).await,
            Feature::Once => return self.once(pick(PLAIN_KEYS, random)).await,
        };
        let Some(guard) = guard else { return Ok(()) };
        let attempts: Vec<u64> = self.hold_guard(&guard).await;
        match random.random_range(0..6) {
            0 => drop(guard),
            1 => _ = self.cancel(guard.release(), 1).await?,
            2 => guard.verify().await?,
            _ => self.release(&attempts, guard.release()).await?,
        }
        Ok(())
    }

    /// Detaches a lock or leaves that to other clients, and then races with them and with itself to resume it.
    async fn resume(&self, random: &mut StdRng) -> Result<Option<LockGuard>> {
        let (locks, key) = (&self.agent.locker, pick(&KEYS[1..4], random));
        if random.random() {
            let guard = locks.lock(key).await?;
            Self { feature: Feature::Exclusive, ..*self }.hold_guard(&guard).await;
            let detach = guard.detach(TICKET, Duration::from_secs(1));
            match self.call {
                Call::Cancel(polls) => _ = self.cancel(detach, polls).await?,
                _ => detach.await?,
            }
            // why: the other clients get a chance to resume it first
            time::sleep(self.timeout / 2).await;
        }
        let resume = || async {
            match locks.resume(key, TICKET).await {
                Err(error) if matches!(error.kind(), ErrorKind::Busy | ErrorKind::Lost) => Ok(None),
                result => result.map(Some),
            }
        };
        let (first, second) = tokio::join!(self.cancel(resume(), random.random_range(1..=8)), resume());
        Ok(match (first?.flatten(), second?) {
            // The checker decides whether both are valid at the same time.
            (Some(first), Some(second)) => {
                tokio::join!(self.hold_guard(&first), self.hold_guard(&second));
                None
            }
            (first, second) => first.or(second),
        })
    }

    async fn permit(&self, count: usize) -> Result<Option<LockGuard>> {
        let permits = self.agent.locker.permits("a", count);
        let acquire =
            self.acquire(permits.acquire(), permits.try_acquire(), permits.acquire_timeout(self.timeout));
        let Some(permit) = acquire.await? else { return Ok(None) };
        if permit.slot() >= count {
            self.fail(
                Invariant::Exclusion,
                format!("none of {count} permits has the index {}", permit.slot()),
            );
        }
        Ok(Some(permit.into_guard()))
    }

    async fn several_permits(&self, random: &mut StdRng) -> Result<()> {
        let count = random.random_range(2..=PERMIT_KEYS.len());
        let (permits, n) = (self.agent.locker.permits("a", count), random.random_range(2..=count));
        let timed = permits.acquire_many_timeout(n, self.timeout);
        let acquire = self.acquire(permits.acquire_many(n), permits.try_acquire_many(n), timed);
        let Some(guard) = acquire.await? else { return Ok(()) };
        let held: Vec<(&str, FencingToken)> =
            guard.fencing_tokens().into_iter().map(|(slot, token)| (PERMIT_KEYS[slot], token)).collect();
        if held.len() != n || guard.slots().iter().any(|&slot| slot >= count) {
            self.fail(
                Invariant::Exclusion,
                format!("a request for {n} of {count} permits never gets {held:?}"),
            );
        }
        let attempts: Vec<u64> = self.hold(&held, || guard.is_held()).await;
        self.release(&attempts, guard.release()).await
    }

    async fn lock_all(&self, keys: Vec<&'static str>) -> Result<()> {
        let locks = &self.agent.locker;
        let timed = locks.lock_all_timeout(&keys, self.timeout);
        let acquire = self.acquire(locks.lock_all(&keys), locks.try_lock_all(&keys), timed);
        let Some(guard) = acquire.await? else { return Ok(()) };
        let held: Vec<(&str, FencingToken)> = keys
            .iter()
            .map(|key| (*key, guard.fencing_token(key).expect("the guard has each key")))
            .collect();
        let attempts: Vec<u64> = self.hold(&held, || guard.is_held()).await;
        self.release(&attempts, guard.release()).await
    }

    async fn lead(&self, key: &str) -> Result<()> {
        let work =
            |term: Term| async move { self.hold(&[(key, term.fencing_token())], || term.is_held()).await };
        self.agent.locker.lead(key, work).await.map(drop)
    }

    /// Samples `is_leader` from outside the work of `lead`, so that a loss doesn't cancel the sampling.
    async fn observe_leadership(&self, key: &str) -> Result<()> {
        let leadership = Leadership::new();
        let observe = async {
            let token = leadership.elected().await.fencing_token();
            let is_same_term = || leadership.term().is_none_or(|term| term.fencing_token() == token);
            self.hold(&[(key, token)], || leadership.is_leader() && is_same_term()).await;
        };
        tokio::select! {
            result = self.agent.locker.lead(key, |term| leadership.hold(term)) => result,
            () = observe => Ok(()),
        }
    }

    async fn once(&self, key: &str) -> Result<()> {
        let locks = &self.agent.locker;
        let number: u64 = self.invoked / (500 * MS);
        let run = Run::named(number.to_string());
        let timed = locks.once_timeout(key, &run, self.timeout);
        let acquire = self.acquire(locks.once(key, &run), locks.try_once(key, &run), timed);
        let guard = match acquire.await {
            Ok(Some(Once::Mine(guard))) => guard,
            // A run can be overtaken by a later one.
            Err(error) if error.kind() != ErrorKind::RunSkipped => return Err(error),
            Ok(_) | Err(_) => return Ok(()),
        };
        let attempt: u64 = self.hold_guard(&guard).await[0];
        guard.done().await?;
        // A fault can cause a run to be repeated until it is recorded, so only recorded runs are logged.
        for stage in [Stage::Working, Stage::Recorded] {
            self.log(EventKind::Run { attempt, run: number, stage });
        }
        Ok(())
    }

    /// Polls only the future that this operation's [`Call`] selects.
    async fn acquire<T>(
        &self,
        wait: impl Future<Output = Result<T>>,
        try_now: impl Future<Output = Result<T>>,
        timed: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        match self.call {
            Call::Wait => wait.await.map(Some),
            Call::Try => try_now.await.optional(),
            Call::Timeout => timed.await.optional(),
            Call::Cancel(polls) => self.cancel(wait, polls).await,
        }
    }

    /// Drops `future` and returns `None` if it is still pending after `polls` polls, or at the timeout.
    async fn cancel<T>(&self, future: impl Future<Output = Result<T>>, mut polls: u32) -> Result<Option<T>> {
        let mut future = pin!(future);
        let limited = poll_fn(|context| {
            polls -= 1;
            match future.as_mut().poll(context) {
                Poll::Pending if polls == 0 => Poll::Ready(None),
                poll => poll.map(Some),
            }
        });
        time::timeout(self.timeout, limited).await.ok().flatten().transpose()
    }

    async fn hold_guard(&self, guard: &LockGuard) -> Vec<u64> {
        self.hold(&[(guard.key().as_str(), guard.fencing_token())], || guard.is_held()).await
    }

    /// Logs the times at which `is_held` returns `true`, until the hold time is over. Returns an attempt number for
    /// each of the `locks`.
    async fn hold(&self, locks: &[(&str, FencingToken)], is_held: impl Fn() -> bool) -> Vec<u64> {
        let Self { agent, feature, invoked, .. } = *self;
        let attempts: Vec<u64> = locks.iter().map(|_| agent.next_attempt()).collect();
        let end = Instant::now() + self.hold_time;
        let is_kept = || agent.kept.lock().iter().any(|kept| locks.iter().any(|(key, _)| key == kept));
        loop {
            // The clock is read first, because the process can be paused between these two steps.
            let at = now();
            if !is_held() {
                while agent.setup.max_hold.is_some() && is_kept() {
                    // why: a hung holder doesn't react to the loss
                    time::sleep(SAMPLE_INTERVAL).await;
                }
                return attempts;
            }
            for (&attempt, &(key, token)) in attempts.iter().zip(locks) {
                let held =
                    EventKind::Held { attempt, lock: key.to_owned(), token: token.get(), feature, invoked };
                emit_at(at, agent.setup.agent, held);
            }
            if Instant::now() >= end && !is_kept() {
                return attempts;
            }
            // why: the lock is held for a while
            time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn release(&self, attempts: &[u64], release: impl Future<Output = Result<()>>) -> Result<()> {
        attempts.iter().for_each(|&attempt| self.log(EventKind::Releasing { attempt }));
        let result: Result<()> = release.await;
        for &attempt in attempts {
            self.log(EventKind::Released { attempt, error: result.as_ref().err().map(error_parts) });
        }
        result
    }

    fn fail(&self, invariant: Invariant, expectation: String) {
        self.log(EventKind::Expected { invariant, holds: false, text: expectation });
    }

    fn log(&self, kind: EventKind) {
        emit(self.agent.setup.agent, kind);
    }
}
