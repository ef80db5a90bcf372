//! The workload of a busy service, which holds many locks, leads an election and makes calls at a fixed rate.

use std::{
    future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use lock_core::{AnyLocker, LockGuard, OptionalExt, Result};
use tokio::time::{self, MissedTickBehavior};

use super::{Agent, emit};
use crate::event::{EventKind, now};

/// The key that another client must hold while the workload runs.
pub(crate) const HELD_KEY: &str = "reports";

/// How long the workload keeps acquiring locks when it starts.
const MAX_START: Duration = Duration::from_secs(2);

/// The locks that the workload never releases.
pub(super) struct KeptLocks {
    guards: Vec<LockGuard>,
    terms: Arc<AtomicU64>,
}

impl KeptLocks {
    pub(super) fn count(&self) -> u64 {
        self.guards.len() as u64
    }

    /// Counts the locks that were lost, including that of the election.
    pub(super) fn count_lost(&self) -> u64 {
        let lost = self.guards.iter().filter(|guard| !guard.is_held()).count() as u64;
        lost + self.terms.load(Ordering::Relaxed).abs_diff(1)
    }
}

/// Acquires up to `locks` locks, and starts the election and the calls.
///
/// A machine that acquires fewer locks within [`MAX_START`] also makes proportionally fewer calls. The full workload
/// would saturate it, and then no client could work off the backlog of a fault.
pub(super) async fn start(agent: &Arc<Agent>, locks: usize, calls_per_second: u32) -> Result<KeptLocks> {
    let lock = |number: usize| async move { agent.locker.lock(&format!("devices/{number}")).await };
    let numbers = stream::iter(0..locks).take_until(time::sleep(MAX_START));
    let guards: Vec<LockGuard> = numbers.map(lock).buffer_unordered(64).try_collect().await?;
    let interval = (Duration::from_secs(1) / calls_per_second).mul_f64(locks as f64 / guards.len() as f64);
    let terms = Arc::<AtomicU64>::default();
    tokio::spawn(lead(agent.locker.clone(), Arc::clone(&terms)));
    tokio::spawn(make_calls(Arc::clone(agent), interval));
    Ok(KeptLocks { guards, terms })
}

async fn lead(locker: AnyLocker, terms: Arc<AtomicU64>) -> Result<()> {
    let work = |_| {
        terms.fetch_add(1, Ordering::Relaxed);
        future::pending()
    };
    locker.lead("leader", work).await
}

/// Starts each call without waiting for the earlier ones, as the handlers of a server do.
async fn make_calls(agent: Arc<Agent>, interval: Duration) {
    let mut ticks = time::interval(interval);
    // A burst after this process was starved would distort the count of requests.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for number in 0.. {
        ticks.tick().await;
        let agent = Arc::clone(&agent);
        tokio::spawn(async move {
            let started = now();
            if let Err(error) = call(&agent.locker, number).await {
                emit(agent.setup.agent, EventKind::CallFailed { started, error: format!("{error:#}") });
            }
        });
    }
}

async fn call(locker: &AnyLocker, number: u64) -> anyhow::Result<()> {
    let new_key = || format!("orders/{number}");
    match number % 10 {
        0 if number.is_multiple_of(20) => locker.lock(&new_key()).await?.release().await?,
        0 => locker.try_lock(&new_key()).await.context("a new key is held")?.release().await?,
        2 => locker.permits("exports", 8).acquire().await?.release().await?,
        4 if locker.capabilities().shared => locker.lock_shared("catalog").await?.release().await?,
        6 => {
            let guard = locker.lock_timeout(HELD_KEY, Duration::from_millis(50)).await.optional()?;
            ensure!(guard.is_none(), "a wait has acquired the key of another client");
        }
        _ => ensure!(
            locker.try_lock(HELD_KEY).await.optional()?.is_none(),
            "an attempt has acquired the key of another client"
        ),
    }
    Ok(())
}
