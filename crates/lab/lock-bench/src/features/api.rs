//! The features of the async API and of the blocking API.
//!
//! Where an operation needs a call for each key, the async calls run concurrently, and the blocking ones in turn.

use std::{future, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use lock_any::{
    AnyLocker, Once, Run,
    inspect::Capabilities,
    lock_core::{BlockingLocker, BlockingOnce, MultiGuard},
};
use tokio::runtime::Runtime;

use super::{Line, SIZES, median_ms, new_keys, timed};

const DETACHED_FOR: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(super) enum Feature {
    LockAll,
    Permits,
    AcquireMany,
    TryAcquireMany,
    Readers,
    NewRuns,
    DoneRuns,
    Lead,
    Holder,
    WatchHolder,
    Listing,
    Detach,
}

pub(super) const FEATURES: [(Feature, &str); 12] = [
    (Feature::LockAll, "`lock_all` of N keys"),
    (Feature::Permits, "`acquire` of N permits"),
    (Feature::AcquireMany, "`acquire_many(N)`"),
    (Feature::TryAcquireMany, "`try_acquire_many(N)`"),
    (Feature::Readers, "`lock_shared` by N readers"),
    (Feature::NewRuns, "`once` of N pending jobs"),
    (Feature::DoneRuns, "`once` of N completed jobs"),
    (Feature::Lead, "`lead` of N elections"),
    (Feature::Holder, "`holder` of N keys"),
    (Feature::WatchHolder, "`watch_holder` of N keys"),
    (Feature::Listing, "`holders` with N locks"),
    (Feature::Detach, "`detach` and `resume` of N locks"),
];

pub(super) fn measure(runtime: &Runtime, locks: &AnyLocker) -> Result<Vec<Line>> {
    let blocking = locks.blocking();
    let mut lines = Vec::new();
    for (feature, name) in FEATURES {
        let mut add = |interface: &str, run: &dyn Fn(&[&str]) -> Result<()>| {
            let round = |size: usize| {
                let keys = new_keys(size);
                let held = runtime.block_on(feature.prepare(locks, &keys))?;
                let elapsed = timed(|| run(&keys));
                held.map_or(Ok(()), |held| runtime.block_on(held.release()))?;
                elapsed
            };
            let time =
                |size| feature.is_supported(locks.capabilities(), size).then(|| median_ms(|| round(size)));
            let times: Result<Vec<Option<f64>>> =
                SIZES.into_iter().map(|size| time(size).transpose()).collect();
            times.map(|times| lines.push(Line::new(&[name, interface], times))).context(name)
        };
        add("async", &|keys| runtime.block_on(feature.run(locks, keys)))?;
        if !matches!(feature, Feature::Listing) {
            add("blocking", &|keys| feature.run_blocking(&blocking, keys))?;
        }
    }
    Ok(lines)
}

impl Feature {
    pub(super) fn is_supported(self, capabilities: Capabilities, size: usize) -> bool {
        match self {
            Self::Permits | Self::AcquireMany | Self::TryAcquireMany => size <= capabilities.max_permits,
            Self::Readers => capabilities.shared,
            Self::NewRuns | Self::DoneRuns => capabilities.runs,
            Self::Detach => capabilities.detach,
            Self::LockAll | Self::Lead | Self::Holder | Self::WatchHolder | Self::Listing => true,
        }
    }

    /// Creates the state that the operation reads, and returns the locks that must stay held meanwhile.
    pub(super) async fn prepare(self, locks: &AnyLocker, keys: &[&str]) -> Result<Option<MultiGuard>> {
        match self {
            Self::DoneRuns => Self::NewRuns.run(locks, keys).await.map(|()| None),
            Self::Holder | Self::WatchHolder | Self::Listing => Ok(Some(locks.lock_all(keys).await?)),
            _ => Ok(None),
        }
    }

    pub(super) async fn run(self, locks: &AnyLocker, keys: &[&str]) -> Result<()> {
        let permits = locks.permits(keys[0], keys.len());
        match self {
            Self::LockAll => locks.lock_all(keys).await?.release().await?,
            Self::Permits => {
                let held = try_join_all(keys.iter().map(|_| permits.acquire())).await?;
                try_join_all(held.into_iter().map(|permit| permit.release())).await?;
            }
            Self::AcquireMany => permits.acquire_many(keys.len()).await?.release().await?,
            Self::TryAcquireMany => {
                permits.try_acquire_many(keys.len()).await.context("a permit is held")?.release().await?;
            }
            Self::Readers => {
                let held = try_join_all(keys.iter().map(|_| locks.lock_shared(keys[0]))).await?;
                try_join_all(held.into_iter().map(|guard| guard.release())).await?;
            }
            Self::Listing => {
                let mut page = locks.holders(None).await?;
                while let Some(next) = &page.next {
                    page = locks.holders(Some(next)).await?;
                }
            }
            _ => _ = try_join_all(keys.iter().map(|key| self.run_for_key(locks, key))).await?,
        }
        Ok(())
    }

    async fn run_for_key(self, locks: &AnyLocker, key: &str) -> Result<()> {
        match self {
            Self::NewRuns | Self::DoneRuns => {
                if let Once::Mine(job) = locks.once(key, &Run::named("1")).await? {
                    job.done().await?;
                }
            }
            Self::Lead => locks.lead(key, |_| future::ready(())).await?,
            Self::Holder => ensure!(locks.holder(key).await?.is_some(), "{key} has no holder"),
            Self::WatchHolder => _ = locks.watch_holder(key).changed().await?,
            _ => {
                locks.lock(key).await?.detach(key, DETACHED_FOR).await?;
                locks.resume(key, key).await?.release().await?;
            }
        }
        Ok(())
    }

    fn run_blocking(self, locks: &BlockingLocker, keys: &[&str]) -> Result<()> {
        let permits = locks.permits(keys[0], keys.len());
        match self {
            Self::LockAll => locks.lock_all(keys)?.release()?,
            Self::Permits => {
                let held = keys.iter().map(|_| permits.acquire()).collect::<Result<Vec<_>, _>>()?;
                held.into_iter().try_for_each(|permit| permit.release())?;
            }
            Self::AcquireMany => permits.acquire_many(keys.len())?.release()?,
            Self::TryAcquireMany => {
                permits.try_acquire_many(keys.len()).context("a permit is held")?.release()?
            }
            Self::Readers => {
                let held = keys.iter().map(|_| locks.lock_shared(keys[0])).collect::<Result<Vec<_>, _>>()?;
                held.into_iter().try_for_each(|guard| guard.release())?;
            }
            _ => keys.iter().try_for_each(|key| self.run_blocking_for_key(locks, key))?,
        }
        Ok(())
    }

    fn run_blocking_for_key(self, locks: &BlockingLocker, key: &str) -> Result<()> {
        match self {
            Self::NewRuns | Self::DoneRuns => {
                if let BlockingOnce::Mine(job) = locks.once(key, &Run::named("1"))? {
                    job.run_and_release(|_| anyhow::Ok(()))?;
                }
            }
            Self::Lead => locks.lead(key, |_| ())?,
            Self::Holder => ensure!(locks.holder(key)?.is_some(), "{key} has no holder"),
            Self::WatchHolder => _ = locks.watch_holder(key).changed()?,
            _ => {
                locks.lock(key)?.detach(key, DETACHED_FOR)?;
                locks.resume(key, key)?.release()?;
            }
        }
        Ok(())
    }
}
