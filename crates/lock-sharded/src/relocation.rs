//! The task that takes holds over on the new cluster after their slot was sealed on the old one.
//!
//! Every `renew_every`, and whenever an acquire finds that a slot has moved, the task reads the markers of all clusters
//! on which this locker has holds. For each sealed slot it starts a move, which waits until the new cluster opens the
//! slot and then takes the holds over, many at once. Until then the old cluster renews and releases its holds as
//! before, so nothing is lost if the new cluster never opens.
//!
//! The new cluster has a copy of each hold. To take a hold over is to give its copy a lease; the outcome decides what
//! follows:
//!
//! - The copy has a lease: the hold continues on the new cluster, and lets the original go.
//! - There is no copy: the hold is lost.
//! - The request certainly did nothing: the hold goes on as before, and the request is repeated, or left to the next
//!   look if the slot is not open.
//! - The outcome is unknown: the request is repeated with the same `Adoption`, until the hold is taken over or ends. To
//!   drop the `Adoption` deletes the hold on the new cluster, so that must not happen while the hold is believed in.

use std::{
    collections::{BTreeSet, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use lock_core::{
    LossReason, Result,
    backend::{BootInstant, Effect, Hold},
    movable::{ClusterName, Epoch, Marker, NotOpen, Slot},
};
use tokio::{sync::Notify, task::JoinSet, time};

use crate::{cluster::Member, hold::ShardedHold, state::Shared};

/// The first pause between two looks at whether the new cluster has opened a slot; each further pause is twice as long,
/// up to `LONGEST_PAUSE`. Also the pause between two requests to take a hold over.
const PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// How many holds of a slot are taken over at once.
const AT_ONCE: usize = 64;

/// Looks now and then, and whenever a slot turns out to have moved, until the last locker and the last guard are gone
/// and end this task.
pub(crate) async fn relocate(shared: Weak<Shared>, has_moved: Arc<Notify>, every: Duration) {
    let (mut moves, mut moving) = (JoinSet::new(), HashSet::new());
    let mut next_look = time::Instant::now() + every;
    loop {
        tokio::select! {
            () = has_moved.notified() => {}
            () = time::sleep_until(next_look) => {}
            Some(moved) = moves.join_next() => {
                if let Ok(slot) = moved {
                    moving.remove(&slot);
                }
                continue;
            }
        }
        next_look = time::Instant::now() + every;
        let Some(shared) = shared.upgrade() else { return };
        look(&shared, &mut moves, &mut moving).await;
    }
}

/// Reads the markers of each cluster on which this locker has holds, and begins to move the holds of each sealed slot,
/// unless that slot is `moving`.
async fn look(shared: &Arc<Shared>, moves: &mut JoinSet<Slot>, moving: &mut HashSet<Slot>) {
    let holds = shared.holds.all();
    let clusters: BTreeSet<_> = holds.iter().filter_map(|hold| hold.cluster()).collect();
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
            let Marker::Sealed { to, next, .. } = marker else { continue };
            let is_there = |hold: &&Arc<ShardedHold>| {
                Slot::of(hold.key()) == slot && hold.cluster().as_ref() == Some(&cluster)
            };
            let there: Vec<_> = holds.iter().filter(is_there).cloned().collect();
            if !there.is_empty() && moving.insert(slot) {
                moves.spawn(move_slot(Arc::clone(shared), slot, there, to, next));
            }
        }
    }
}

/// Takes `holds`, all of one slot, over on the cluster to which the slot moves. Returns the slot.
async fn move_slot(
    shared: Arc<Shared>,
    slot: Slot,
    holds: Vec<Arc<ShardedHold>>,
    to: ClusterName,
    next: Epoch,
) -> Slot {
    match opened(&shared, slot, &holds, &to, next).await {
        Ok(Some(member)) => {
            let moving = stream::iter(&holds).for_each_concurrent(AT_ONCE, async |hold| {
                move_hold(&member, hold, &to, next).await;
                hold.let_go_if_lost();
            });
            moving.await;
        }
        Ok(None) => {}
        Err(error) => tracing::debug!(%slot, %to, %error, "cannot migrate held locks yet"),
    }
    slot
}

/// Waits until the slot is open on `to` in the epoch `next`, and returns that cluster. Returns `None` if the slot will
/// not open there in this epoch, or if no hold is left to move.
async fn opened(
    shared: &Shared,
    slot: Slot,
    holds: &[Arc<ShardedHold>],
    to: &ClusterName,
    next: Epoch,
) -> Result<Option<Member>> {
    if !shared.members.names().contains(to) {
        shared.ask_map(slot).await?;
    }
    let member = shared.members.get(to).await?;
    let mut pause = PAUSE;
    while holds.iter().any(|hold| hold.cluster().is_some()) {
        match member.marker(slot).await? {
            Some(Marker::Open { epoch }) => return Ok((epoch == next).then_some(member)),
            Some(Marker::Preparing { epoch, .. }) if epoch == next => time::sleep(pause).await,
            _ => break,
        }
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
    Ok(None)
}

/// Takes one hold over, unless the hold ends first. A request that may have reached the new cluster is always awaited,
/// since a release waits for its outcome.
async fn move_hold(member: &Member, hold: &ShardedHold, to: &ClusterName, next: Epoch) {
    let Some(owner) = hold.owner() else { return };
    let mut adoption = member.adoption(hold.key().clone(), owner);
    let mut is_uncertain = false;
    while let Some(mut left) = hold.take_over().await {
        let taken = tokio::select! {
            biased;
            () = hold.ended_unasked() => return,
            taken = adoption.attempt(next, hold.fencing_token(), &hold.validity) => taken,
        };
        match taken {
            Ok(Some(guard)) => {
                *left = hold.has_moved(to.clone(), guard).await;
                return;
            }
            Ok(None) => {
                *left = Ok(());
                return hold.validity.end(LossReason::NotOwner);
            }
            Err(error) => {
                is_uncertain |= error.effect() == Effect::Possible;
                tracing::debug!(key = ?hold.key(), %error, is_uncertain, "cannot adopt a lock on the new cluster");
                if is_uncertain {
                    *left = Err(error);
                } else {
                    hold.validity.extend(BootInstant::NEVER);
                    if NotOpen::of(&error).is_some() {
                        return;
                    }
                }
            }
        }
        drop(left);
        time::sleep(PAUSE).await;
    }
}
