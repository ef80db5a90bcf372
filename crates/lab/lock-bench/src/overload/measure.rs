//! The three measurements of the overload benchmark.

use std::{
    pin::pin,
    process,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use lock_local::{AnyLocker, ErrorKind, LockGuard, OptionalExt};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::SetOnce,
    task::JoinSet,
    time::{self, Instant},
};

use crate::agent::anonymous_rss;

/// The default TTL. A longer one would hide renewals that the load delays.
pub(super) const TTL: Duration = Duration::from_secs(10);

const BACKLOG_PERMITS: usize = 8;
const REFUSALS_PER_SECOND: u32 = 2_000;
const FEW_HOLDERS: usize = 10;

/// How many locks are acquired or released at a time, before and after a measurement.
const CONCURRENCY: usize = 16;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum Kind {
    Lock,
    Reader,
    Permit,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Row {
    pub(super) measurement: Measurement,
    pub(super) failed: usize,
    pub(super) lost: usize,
}

#[derive(Deserialize, Serialize)]
pub(super) enum Measurement {
    Backlog { tasks: usize, rate: f64, bytes_per_task: u64 },
    Refusals { permits: usize, rate: f64, median: Duration, p99: Duration, max: Duration },
    Holders { holders: usize, with_many: Duration, with_few: Duration },
}

impl Measurement {
    pub(super) fn cells(&self) -> Vec<String> {
        let time = |duration: Duration| format!("{duration:.1?}");
        match *self {
            Self::Backlog { tasks, rate, bytes_per_task } => {
                vec![tasks.to_string(), format!("{rate:.0}"), bytes_per_task.to_string()]
            }
            Self::Refusals { permits, rate, median, p99, max } => {
                vec![permits.to_string(), format!("{rate:.0}"), time(median), time(p99), time(max)]
            }
            Self::Holders { holders, with_many, with_few } => {
                let ratio = with_many.div_duration_f64(with_few);
                vec![holders.to_string(), time(with_many), time(with_few), format!("{ratio:.2}")]
            }
        }
    }
}

/// One locker, which holds an unrelated lock while it is under load.
pub(super) struct Client {
    locks: AnyLocker,
    kind: Kind,
    key: String,
    unrelated: LockGuard,
    started: Instant,
    failed: AtomicUsize,
    lost: AtomicUsize,
}

/// The progress of one backlog.
#[derive(Default)]
struct Round {
    waiting: AtomicUsize,
    done: AtomicUsize,
    ended: SetOnce<Instant>,
}

impl Client {
    /// The client lives until the process exits, so that its tasks can borrow it.
    pub(super) async fn new(locks: AnyLocker, kind: Kind) -> Result<&'static Self> {
        let key = process::id().to_string();
        let unrelated = locks.lock(&format!("{key}-unrelated")).await?;
        let (failed, lost) = Default::default();
        Ok(Box::leak(Box::new(Self { locks, kind, key, unrelated, started: Instant::now(), failed, lost })))
    }

    /// Lets `size` tasks wait for a held key, releases it, and counts the jobs for at most `duration`. A backlog that
    /// drains sooner is repeated.
    pub(super) async fn backlog(&'static self, size: usize, duration: Duration) -> Result<Measurement> {
        let start = Instant::now();
        let (mut jobs, mut measured, mut memory) = (0, Duration::ZERO, None);
        while start.elapsed() < duration {
            let blockers = match self.kind {
                Kind::Permit => self.hold(&self.key, BACKLOG_PERMITS, BACKLOG_PERMITS).await?,
                Kind::Lock | Kind::Reader => vec![self.locks.lock(&self.key).await?],
            };
            let base = anonymous_rss("self")?;
            let round = Arc::<Round>::default();
            for _ in 0..size {
                tokio::spawn(self.job(Arc::clone(&round), size));
            }
            while round.waiting.load(Relaxed) < size {
                time::sleep(POLL_INTERVAL).await;
            }
            // The locker may still be joining the server's queue.
            time::sleep(POLL_INTERVAL).await;
            ensure!(round.done.load(Relaxed) == 0, "a task stopped waiting while the key was held");
            memory.get_or_insert(anonymous_rss("self")?.saturating_sub(base));

            let released = Instant::now();
            self.release(blockers).await;
            let ended = time::timeout_at(released + duration, round.ended.wait()).await;
            jobs += round.done.load(Relaxed);
            measured += ended.map_or_else(|_| Instant::now(), |ended| *ended) - released;
        }
        ensure!(jobs > 0, "no job was done within {duration:?}");
        // The measurement is shorter than a lease, so keep the backlog until the unrelated lock is renewed or lost.
        while self.unrelated.is_held()
            && self.unrelated.remaining() <= TTL.saturating_sub(self.started.elapsed())
        {
            time::sleep(POLL_INTERVAL).await;
        }
        let rate = jobs as f64 / measured.as_secs_f64();
        Ok(Measurement::Backlog {
            tasks: size,
            rate,
            bytes_per_task: memory.unwrap_or_default() / size as u64,
        })
    }

    async fn job(&self, round: Arc<Round>, size: usize) {
        let mut cycle = pin!(self.cycle(&self.key, BACKLOG_PERMITS));
        // The first poll joins the queue.
        let is_waiting = cycle.as_mut().now_or_never().is_none();
        round.waiting.fetch_add(1, Relaxed);
        if is_waiting {
            cycle.await;
        }
        if round.done.fetch_add(1, Relaxed) + 1 == size {
            round.ended.set(Instant::now()).expect("only one job is the last");
        }
    }

    /// Holds all permits, and starts calls at a fixed rate, whether or not the earlier calls have returned.
    pub(super) async fn refusals(&'static self, size: usize, duration: Duration) -> Result<Measurement> {
        let size = self.limit(size);
        let held = self.hold(&self.key, size, size).await?;
        let start = Instant::now();
        let mut ticks = time::interval(Duration::from_secs(1) / REFUSALS_PER_SECOND);
        let mut calls = JoinSet::new();
        while ticks.tick().await < start + duration {
            let called = Instant::now();
            calls.spawn(async move {
                let permit = self.check(self.locks.permits(&self.key, size).try_acquire().await.optional());
                // A call can only get a permit that its holder has lost.
                self.lost.fetch_add(usize::from(matches!(permit, Some(Some(_)))), Relaxed);
                (called.elapsed(), matches!(permit, Some(None)))
            });
        }
        let mut calls: Vec<(Duration, bool)> = calls.join_all().await;
        let rate =
            calls.iter().filter(|(_, is_refused)| *is_refused).count() as f64 / start.elapsed().as_secs_f64();
        self.release(held).await;
        calls.sort_unstable();
        let latency = |percentile: usize| calls[(calls.len() - 1) * percentile / 100].0;
        Ok(Measurement::Refusals {
            permits: size,
            rate,
            median: latency(50),
            p99: latency(99),
            max: latency(100),
        })
    }

    /// Times the last of `size` holders and the last of a few, in turns, so that noise affects both alike.
    pub(super) async fn holders(&self, size: usize, duration: Duration) -> Result<Measurement> {
        /// Reading the clock takes about as long as one in-process cycle.
        const BATCH: u32 = 10;

        let size = self.limit(size);
        let mut sides =
            [size, FEW_HOLDERS].map(|count| (format!("{}-{count}", self.key), count, Duration::ZERO));
        let mut held = Vec::new();
        for (key, count, _) in &sides {
            held.extend(self.hold(key, *count, count - 1).await?);
        }
        let start = Instant::now();
        let mut cycles = 0;
        while start.elapsed() < duration {
            for (key, count, total) in &mut sides {
                let started = Instant::now();
                for _ in 0..BATCH {
                    self.cycle(key, *count).await;
                }
                *total += started.elapsed();
            }
            cycles += BATCH;
        }
        self.release(held).await;
        let [with_many, with_few] = sides.map(|(_, _, total)| total / cycles);
        Ok(Measurement::Holders { holders: size, with_many, with_few })
    }

    pub(super) async fn finish(&self, measurement: Measurement) -> Row {
        self.check(self.unrelated.verify().await);
        Row { measurement, failed: self.failed.load(Relaxed), lost: self.lost.load(Relaxed) }
    }

    fn limit(&self, holders: usize) -> usize {
        if self.kind == Kind::Permit { holders.min(self.locks.capabilities().max_permits) } else { holders }
    }

    async fn acquire(&self, key: &str, permits: usize) -> lock_local::Result<LockGuard> {
        // Boxed, so that a waiter only uses the memory that its own kind needs.
        match self.kind {
            Kind::Lock => Box::pin(self.locks.lock(key)).await,
            Kind::Reader => Box::pin(self.locks.lock_shared(key)).await,
            Kind::Permit => Ok(Box::pin(self.locks.permits(key, permits).acquire()).await?.into_guard()),
        }
    }

    async fn cycle(&self, key: &str, permits: usize) {
        if let Some(guard) = self.check(self.acquire(key, permits).await) {
            self.check(guard.release().await);
        }
    }

    async fn hold(&self, key: &str, permits: usize, holders: usize) -> Result<Vec<LockGuard>> {
        let acquires = stream::iter(0..holders).map(|_| self.acquire(key, permits));
        Ok(acquires.buffer_unordered(CONCURRENCY).try_collect().await?)
    }

    async fn release(&self, guards: Vec<LockGuard>) {
        let mut releases = stream::iter(guards).map(LockGuard::release).buffer_unordered(CONCURRENCY);
        while let Some(result) = releases.next().await {
            self.check(result);
        }
    }

    /// Counts an error as a lost lock or a failed call, and prints the first of each.
    fn check<T>(&self, result: lock_local::Result<T>) -> Option<T> {
        if let Err(error) = &result {
            let counter = if error.kind() == ErrorKind::Lost { &self.lost } else { &self.failed };
            if counter.fetch_add(1, Relaxed) == 0 {
                eprintln!("{error}");
            }
        }
        result.ok()
    }
}
