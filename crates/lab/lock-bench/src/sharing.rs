//! The cases with several holders at a time: how busy a semaphore keeps its permits, and how much readers gain from a
//! shared lock.

use std::{
    ops::{Range, RangeInclusive},
    time::Duration,
};

use anyhow::{Result, ensure};
use futures_util::future::{join_all, try_join_all};
use lock_local::{AnyLocker, LockGuard};
use rand::RngExt;
use tokio::{
    task::JoinSet,
    time::{self, Instant},
};

use crate::{agent::SPARE_KEY, load, locks, overhead::Testbed, results::Measurement, setup::TTL};

/// The network delay of the `permits` case.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(100);

const PERMITS: usize = 16;
const READERS: usize = 16;

/// What each client acquires.
#[derive(Clone, Copy)]
enum Access {
    Permit,
    Shared,
    Exclusive,
}

impl Access {
    async fn acquire(self, locks: &AnyLocker) -> lock_local::Result<LockGuard> {
        let key = load::key_name(SPARE_KEY);
        match self {
            Self::Permit => Ok(locks.permits(key, PERMITS).acquire().await?.into_guard()),
            Self::Shared => locks.lock_shared(key).await,
            Self::Exclusive => locks.lock(key).await,
        }
    }

    /// Acquires, holds and releases until `measured` ends. Returns how long the lock was held within `measured`, and
    /// how many times it was acquired there.
    async fn repeat(
        self,
        locks: AnyLocker,
        hold: RangeInclusive<Duration>,
        measured: Range<Instant>,
    ) -> Result<(Duration, u32)> {
        let mut held = Duration::ZERO;
        let mut cycles = 0;
        while Instant::now() < measured.end {
            let Ok(guard) = time::timeout_at(measured.end, self.acquire(&locks)).await else { break };
            let guard = guard?;
            let acquired = Instant::now();
            let hold = rand::rng().random_range(hold.clone());
            time::sleep(hold).await;
            held += Instant::now().min(measured.end).saturating_duration_since(acquired.max(measured.start));
            cycles += u32::from(measured.contains(&acquired));
            guard.release().await?;
        }
        Ok((held, cycles))
    }
}

/// The result of one measurement.
struct Usage {
    mean_holders: f64,
    cycles_per_second: f64,
}

impl Testbed<'_> {
    /// Lets twice as many clients as there are permits compete for a semaphore. The caller adds the [`ROUND_TRIP`].
    pub(crate) fn permits(&self, duration: Duration) -> Result<Measurement> {
        let clients = 2 * PERMITS;
        let hold = Duration::from_secs(2);
        let usage = self.runtime.block_on(self.usage(Access::Permit, clients, hold..=hold, duration))?;
        let description = format!(
            "{clients} clients that each hold one of {PERMITS} permits for {hold:?}, {ROUND_TRIP:?} away"
        );
        Ok(self.measurement(description, [("mean busy permits", Some(usage.mean_holders))]))
    }

    /// Like [`permits`](Self::permits), but with more frequent handoffs and no delay, for backends without a permit
    /// queue. The holds vary, so that the permits aren't all released together.
    pub(crate) fn permits_per_key(&self, duration: Duration) -> Result<Measurement> {
        let clients = PERMITS + PERMITS / 2;
        let hold = Duration::from_millis(250)..=Duration::from_millis(750);
        let usage = self.runtime.block_on(self.usage(Access::Permit, clients, hold, duration))?;
        let description =
            format!("{clients} clients that each hold one of {PERMITS} permits for about 500ms");
        Ok(self.measurement(description, [("mean permits in use", Some(usage.mean_holders))]))
    }

    /// Compares readers that use a shared lock with the same readers using an exclusive lock.
    pub(crate) fn readers(&self, duration: Duration) -> Result<Measurement> {
        let hold = Duration::from_millis(10);
        let rate = |access: Access| {
            self.runtime
                .block_on(self.usage(access, READERS, hold..=hold, duration))
                .map(|usage| usage.cycles_per_second)
        };
        let shared = rate(Access::Shared)?;
        let exclusive = rate(Access::Exclusive)?;
        let metrics = [
            ("cycles/s with lock", Some(exclusive)),
            ("cycles/s with lock_shared", Some(shared)),
            ("shared to exclusive", Some(shared / exclusive)),
        ];
        Ok(self.measurement(format!("{READERS} readers that each hold one key for {hold:?}"), metrics))
    }

    /// Measures `clients` separate lockers for `duration`, after a warm-up.
    async fn usage(
        &self,
        access: Access,
        clients: usize,
        hold: RangeInclusive<Duration>,
        duration: Duration,
    ) -> Result<Usage> {
        let lockers: Vec<AnyLocker> =
            try_join_all((0..clients).map(|_| locks::ours(self.setup, self.urls, TTL))).await?;
        let start = Instant::now() + (duration / 4).max(load::warm_up_time(clients));
        let tasks: JoinSet<Result<(Duration, u32)>> = lockers
            .iter()
            .map(|locks| access.repeat(locks.clone(), hold.clone(), start..start + duration))
            .collect();
        let totals: Result<Vec<(Duration, u32)>> = tasks.join_all().await.into_iter().collect();
        join_all(lockers.iter().map(|locks| locks.close())).await;
        let (held, cycles): (Vec<Duration>, Vec<u32>) = totals?.into_iter().unzip();
        let cycles: u32 = cycles.iter().sum();
        ensure!(cycles > 0, "no client acquired the lock within {duration:?}");
        Ok(Usage {
            mean_holders: held.iter().sum::<Duration>().div_duration_f64(duration),
            cycles_per_second: f64::from(cycles) / duration.as_secs_f64(),
        })
    }
}
