//! `lockctl hold --drain`: acquires every slot of a semaphore, each as soon as its holder releases it.
//!
//! It waits for each slot's own key instead of joining the semaphore's queue, and so doesn't wait behind the backlog.
//! On a backend without that queue, all waiters compete for the slots' keys, so lockctl's waiters yield to a drain.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream};
use lock_any::{
    AnyLocker, Error, ErrorKind, Key, LockGuard, OptionalExt, Permit, Result, inspect::LockHolder,
};
use tokio::time::{self, MissedTickBehavior};

use crate::linux::{
    admin::{has_expired, slots},
    ipc::{FromKeeper, send_to_guard},
};

/// The shortest time between two progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// How often a waiter that has yielded checks whether the drain is over.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How many slot numbers a progress message lists.
const MAX_LISTED: usize = 8;

/// How many requests `--no-wait` has in flight. The library only limits those of waiters.
const MAX_IN_FLIGHT: usize = 256;

pub(crate) enum Drained {
    All(Vec<LockGuard>),
    /// This key was still held when the time was up. All others were released.
    Busy(String),
}

/// Returns the key that a drain acquires first. Without it, a drain could deadlock with another drain or with
/// `acquire_many`, each holding some slots.
fn gate(name: &str) -> String {
    format!("{name}#drain")
}

/// Returns whether a drain holds the gate of `name`. A wrong result costs the drain or a job its turn, and is safe.
async fn is_draining(locks: &AnyLocker, name: &str) -> bool {
    let Ok(Some(drain)) = locks.holder(&gate(name)).await else { return false };
    if has_expired(&drain) {
        return false;
    }
    // `acquire_many` holds the gate too, but only together with this key.
    let collector = locks.holder(&slots::collector_key(name)).await.ok().flatten();
    let process = |holder: LockHolder| holder.identity.map(|identity| (identity.host, identity.pid));
    collector.is_none_or(|collector| process(collector) != process(drain))
}

/// Acquires one of the `count` slots of `name`, waiting for at most `wait`, and leaves it to a drain if there is one.
pub(crate) async fn acquire_slot(
    locks: &AnyLocker,
    name: &str,
    count: usize,
    wait: Option<Duration>,
) -> Result<Option<Permit>> {
    let start = Instant::now();
    let permits = locks.permits(name, count);
    let remaining = || wait.map(|wait| wait.saturating_sub(start.elapsed()));
    let has_queue = locks.capabilities().max_permits > Permit::MAX_SLOTS;
    loop {
        let permit: Option<Permit> = match remaining() {
            Some(_) if wait == Some(Duration::ZERO) => permits.try_acquire().await.optional()?,
            Some(remaining) => permits.acquire_timeout(remaining).await.optional()?,
            None => Some(permits.acquire().await?),
        };
        if permit.is_none() || has_queue || !is_draining(locks, name).await {
            return Ok(permit);
        }
        drop(permit);
        while is_draining(locks, name).await {
            if remaining() == Some(Duration::ZERO) {
                return Ok(None);
            }
            time::sleep(remaining().unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL)).await;
        }
    }
}

/// Acquires all `count` slots of `name`, waiting for at most `wait` in total.
pub(crate) async fn drain(
    locks: &AnyLocker,
    name: &str,
    count: usize,
    wait: Option<Duration>,
) -> Result<Drained> {
    let limit: usize = locks.capabilities().max_permits;
    if count > limit {
        let message = format!(
            "this backend supports at most {limit} permits per semaphore, but {count} were requested"
        );
        return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
    }
    let start = Instant::now();
    let quoted = Key::new(name)?;
    let lock = |key: String| async move {
        match wait.map(|wait| wait.saturating_sub(start.elapsed())) {
            Some(_) if wait == Some(Duration::ZERO) => locks.try_lock(&key).await.optional(),
            Some(remaining) => locks.lock_timeout(&key, remaining).await.optional(),
            None => locks.lock(&key).await.map(Some),
        }
    };
    let report_other_drain = async {
        time::sleep(PROGRESS_INTERVAL).await;
        if is_draining(locks, name).await {
            send_to_guard(&FromKeeper::Warning(format!("waiting for another drain of {quoted:?} to finish")));
        } else if let Ok(Some(_)) = locks.holder(&gate(name)).await {
            send_to_guard(&FromKeeper::Warning(format!(
                "waiting for a job that is acquiring several slots of {quoted:?}"
            )));
        }
        std::future::pending().await
    };
    let gate_guard: Option<LockGuard> = tokio::select! {
        guard = lock(gate(name)) => guard?,
        never = report_other_drain => never,
    };
    let Some(gate_guard) = gate_guard else { return Ok(Drained::Busy(gate(name))) };
    let mut guards: Vec<LockGuard> = Vec::new();
    let key = |slot: usize| slots::key(name, slot);
    let mut attempts = stream::iter(0..count)
        .map(|slot| {
            let attempt = lock(key(slot));
            async move { (slot, attempt.await) }
        })
        .buffer_unordered(if wait == Some(Duration::ZERO) { MAX_IN_FLIGHT } else { count });
    let mut missing: BTreeSet<usize> = (0..count).collect();
    let mut ticks = time::interval_at(time::Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reported: usize = 0;
    while !missing.is_empty() {
        tokio::select! {
            Some((slot, result)) = attempts.next() => {
                let Some(guard) = result? else { return Ok(Drained::Busy(key(slot))) };
                guards.push(guard);
                missing.remove(&slot);
            }
            () = gate_guard.lost() => {
                // Another client may be collecting slots now, and each would wait for those of the other.
                let message = "lost the lock that guards the drain, and released all slots; start the drain again";
                return Err(Error::new(ErrorKind::Lost, message).with_key(gate_guard.key()));
            }
            _ = ticks.tick(), if reported != missing.len() => {
                reported = missing.len();
                send_to_guard(&FromKeeper::Warning(progress(&quoted, count, &missing)));
            }
        }
    }
    guards.insert(0, gate_guard);
    Ok(Drained::All(guards))
}

fn progress(name: &Key, count: usize, missing: &BTreeSet<usize>) -> String {
    let listed: Vec<String> = missing.iter().take(MAX_LISTED).map(usize::to_string).collect();
    let more = if missing.len() > MAX_LISTED { ", …" } else { "" };
    let held = count - missing.len();
    format!("draining {name:?}: holding {held} of {count} slots; still in use: {}{more}", listed.join(", "))
}
