//! The background task that adopts held locks on the new cluster after their slot was sealed on the old one.
//!
//! Every `renew_every`, and whenever an acquire finds that a slot has moved, the task reads the markers of all clusters
//! on which this locker holds locks. For each sealed slot it spawns a task, which waits until the new cluster opens the
//! slot and then adopts the locks concurrently. Until then they are renewed and released on the old cluster as usual,
//! so nothing is lost if the new cluster never opens.
//!
//! The new cluster has a copy of each held lock, and adopting it means giving it a lease. There are four outcomes:
//!
//! - The copy gets a lease. The lock is now held on the new cluster, and the original is abandoned.
//! - There is no copy. The lock is lost.
//! - The request definitely had no effect. The lock stays on the old cluster, and the request is retried. If the slot
//!   is not open, the retry is left to the next check.
//! - The outcome is unknown. The request is retried with the same `Adoption` until the lock is adopted, released or
//!   lost. Dropping the `Adoption` deletes the lock on the new cluster, so that must not happen while the lock is
//!   considered held.

use std::{
    collections::{BTreeSet, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use lock_core::{
    LossReason, Result,
    backend::{BootInstant, Delays, Effect, Hold},
    movable::{ClusterName, Epoch, Marker, NotOpen, Slot},
};
use tokio::{sync::Notify, task::JoinSet, time};

use crate::{cluster::Member, hold::ShardedHold, state::Shared};

/// The initial delay between checks of whether the new cluster has opened a slot, which doubles up to `MAX_BACKOFF`.
/// This is also the fixed delay between adoption attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// How many locks of one slot are adopted concurrently.
const MAX_CONCURRENT_ADOPTIONS: usize = 64;

/// Checks for migrations periodically, and whenever a route changes. Runs until the last locker and the last guard are
/// dropped.
pub(crate) async fn relocate(shared: Weak<Shared>, route_changed: Arc<Notify>, interval: Duration) {
    let mut tasks = JoinSet::new();
    let mut active_slots = HashSet::new();
    let mut next_check = time::Instant::now() + interval;
    loop {
        tokio::select! {
            () = route_changed.notified() => {}
            () = time::sleep_until(next_check) => {}
            Some(result) = tasks.join_next() => {
                if let Ok(slot) = result {
                    active_slots.remove(&slot);
                }
                continue;
            }
        }
        next_check = time::Instant::now() + interval;
        let Some(shared) = shared.upgrade() else { return };
        check_for_migrations(&shared, &mut tasks, &mut active_slots).await;
    }
}

/// Reads the markers of each cluster on which this locker holds locks, and starts adopting the locks of each sealed
/// slot that is not already in `active_slots`.
async fn check_for_migrations(
    shared: &Arc<Shared>,
    tasks: &mut JoinSet<Slot>,
    active_slots: &mut HashSet<Slot>,
) {
    let holds = shared.holds.all();
    let clusters: BTreeSet<_> = holds.iter().filter_map(|hold| hold.cluster()).collect();
    // This runs on the thread that renews the locks, so it must not hash every key again for each marker.
    let mut holds_by_slot: Vec<Vec<&Arc<ShardedHold>>> = Slot::all().map(|_| Vec::new()).collect();
    holds.iter().for_each(|hold| holds_by_slot[Slot::of(hold.key()).index()].push(hold));
    // An epoch that becomes known during a read may be newer than the markers.
    let epochs: Vec<Epoch> = Slot::all().map(|slot| shared.latest_epoch_on_clusters(slot)).collect();
    for cluster in clusters {
        let markers = match shared.members.get(&cluster).await {
            Ok(member) => member.markers().await,
            Err(error) => Err(error),
        };
        let markers = markers.unwrap_or_else(|error| {
            tracing::debug!(%cluster, %error, "cannot check whether slots are being migrated");
            Vec::new()
        });
        for (slot, marker) in markers {
            let in_slot = holds_by_slot[slot.index()].iter().copied();
            let affected = in_slot.filter(|hold| hold.cluster().as_ref() == Some(&cluster));
            match marker {
                Marker::Sealed { to, next, .. } => {
                    let affected: Vec<_> = affected.cloned().collect();
                    if !affected.is_empty() && active_slots.insert(slot) {
                        tasks.spawn(adopt_slot(Arc::clone(shared), slot, affected, to, next));
                    }
                }
                Marker::Open { epoch } if epoch >= epochs[slot.index()] => {}
                Marker::Preparing { .. } | Marker::Cancelled { .. } => {}
                // The cluster has outdated data. A migration only writes `moved` once no original is left.
                Marker::Open { .. } | Marker::Moved { .. } => {
                    for hold in affected {
                        hold.validity.end(LossReason::NotOwner);
                        hold.abandon_if_lost();
                    }
                }
            }
        }
    }
}

/// Adopts `holds`, which all belong to `slot`, on the cluster `to`. Returns the slot.
async fn adopt_slot(
    shared: Arc<Shared>,
    slot: Slot,
    holds: Vec<Arc<ShardedHold>>,
    to: ClusterName,
    next: Epoch,
) -> Slot {
    match wait_until_open(&shared, slot, &holds, &to, next).await {
        Ok(Some(member)) => {
            let adoptions =
                stream::iter(&holds).for_each_concurrent(MAX_CONCURRENT_ADOPTIONS, async |hold| {
                    adopt_hold(&member, hold, &to, next).await;
                    hold.stop_adopting();
                    hold.abandon_if_lost();
                });
            adoptions.await;
        }
        Ok(None) => {}
        Err(error) => tracing::debug!(%slot, %to, %error, "cannot migrate held locks yet"),
    }
    slot
}

/// Waits until the slot is open on `to` in the epoch `next`, and returns that cluster. Returns `None` if the slot will
/// not open there in this epoch, or if no hold is left to move.
async fn wait_until_open(
    shared: &Shared,
    slot: Slot,
    holds: &[Arc<ShardedHold>],
    to: &ClusterName,
    next: Epoch,
) -> Result<Option<Member>> {
    if !shared.members.names().contains(to) {
        shared.reload_route(slot).await?;
    }
    let member = shared.members.get(to).await?;
    let mut delays = Delays::new(MIN_BACKOFF, MAX_BACKOFF);
    while holds.iter().any(|hold| hold.cluster().is_some()) {
        match member.marker(slot).await? {
            Some(Marker::Open { epoch }) => return Ok((epoch == next).then_some(member)),
            Some(Marker::Preparing { epoch, .. }) if epoch == next => delays.wait().await,
            _ => break,
        }
    }
    Ok(None)
}

/// Adopts one lock, unless it is released or lost first. A request that may have reached the new cluster is always
/// awaited, because a release waits for its outcome.
async fn adopt_hold(member: &Member, hold: &ShardedHold, to: &ClusterName, next: Epoch) {
    let Some(owner) = hold.owner() else { return };
    let mut adoption = member.adoption(hold.key().clone(), owner);
    let mut is_uncertain = false;
    while let Some(mut outcome) = hold.start_adoption().await {
        let result = tokio::select! {
            biased;
            () = hold.ended_before_request() => return,
            result = adoption.attempt(next, hold.fencing_token(), &hold.validity) => result,
        };
        match result {
            Ok(Some(guard)) => {
                *outcome = hold.finish_adoption(to.clone(), next, guard).await;
                return;
            }
            Ok(None) => {
                *outcome = Ok(());
                return hold.validity.end(LossReason::NotOwner);
            }
            Err(error) => {
                is_uncertain |= error.effect() == Effect::Possible;
                tracing::debug!(key = ?hold.key(), %error, is_uncertain, "cannot adopt a lock on the new cluster");
                if is_uncertain {
                    *outcome = Err(error);
                } else {
                    hold.validity.extend(BootInstant::NEVER);
                    if NotOpen::of(&error).is_some() {
                        return;
                    }
                }
            }
        }
        drop(outcome);
        time::sleep(MIN_BACKOFF).await;
    }
}
