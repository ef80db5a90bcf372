//! What can still be done when a cluster or its data is gone for good.

use std::time::Duration;

use lock_core::{
    Error, ErrorKind, Result,
    movable::{ClusterName, Epoch, Marker, MoveId, Slot},
};
use tokio::time;

use super::{
    Mover, invalid,
    report::{Event, MoveObserver, SlotStatus},
    state::SlotMove,
};
use crate::{cluster::Member, drain::is_sealed_for};

impl Mover {
    /// Opens a slot on `to` after the cluster that had it was lost, or lost its data.
    ///
    /// **Make sure that the old cluster is shut down and stays down.** A holder that can still renew its lock there
    /// continues to consider it held, and then only fencing tokens protect your data.
    ///
    /// This first waits until every lease of up to `longest_ttl` on the old cluster must have expired. Copied locks
    /// that were never adopted are deleted.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: another reachable cluster has the slot open, or has held locks in it. Migrate the
    ///   slot instead, or open it on that cluster.
    /// - [`ErrorKind::Unavailable`]: `to` does not respond.
    /// - [`ErrorKind::Unsupported`]: the slot has run out of epochs.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, call the method again. It then repeats the whole wait.
    pub async fn force(
        &self,
        slot: Slot,
        to: &ClusterName,
        longest_ttl: Duration,
        observer: &dyn MoveObserver,
    ) -> Result<Epoch> {
        let map = self.map().await?;
        let status = self.status_of(slot).await?;
        check_closed(slot, &status, to)?;
        let target = self.members.get(to).await?;
        let present = target.marker(slot).await?;
        if let Some(epoch) = present.as_ref().and_then(Marker::open) {
            wait_out(slot, longest_ttl, observer).await;
            self.free_copies(slot, &target).await?;
            return Ok(epoch);
        }
        let known = status.markers.iter().map(|(_, marker)| match marker {
            Marker::Sealed { next, .. } => *next,
            _ => marker.epoch(),
        });
        // Skips an epoch, in which the slot may have been opened unseen.
        let last = known.max().unwrap_or_default().max(map.epoch(slot));
        let next = last.next()?.next()?;
        let preparing = Marker::Preparing { epoch: next, from: map.home(slot).clone(), id: MoveId::random() };
        self.take_out_others(slot, &status, to).await?;
        if !target.change_marker(slot, present.as_ref(), &preparing).await? {
            return Err(changed(slot));
        }
        wait_out(slot, longest_ttl, observer).await;
        self.free_copies(slot, &target).await?;
        // Somebody may be opening the slot on another cluster, after a look at the same markers. Each has marked a
        // cluster by now, so the later of both looks finds the other's.
        self.take_out_others(slot, &self.status_of(slot).await?, to).await?;
        if !target.change_marker(slot, Some(&preparing), &Marker::Open { epoch: next }).await? {
            return Err(changed(slot));
        }
        self.tell_map(|map| map.set_home(slot, to.clone(), next)).await;
        observer.tell(&Event::Done { slot });
        Ok(next)
    }

    /// Sees to it that no cluster but `home` can open the slot by what is under way now.
    async fn take_out_others(&self, slot: Slot, status: &SlotStatus, home: &ClusterName) -> Result<()> {
        check_closed(slot, status, home)?;
        for (name, marker) in status.markers.iter().filter(|(name, _)| name != home) {
            self.take_out(slot, name, marker, home).await?;
        }
        Ok(())
    }

    /// Takes the cluster `at` out of a move that cannot go on, because `home` has the slot. Otherwise a mover that
    /// resumes or aborts the move would open the slot on a second cluster.
    async fn take_out(
        &self,
        slot: Slot,
        at: &ClusterName,
        present: &Marker,
        home: &ClusterName,
    ) -> Result<()> {
        let member = self.members.get(at).await?;
        let out = match present {
            Marker::Preparing { epoch, id, .. } => Marker::Cancelled { epoch: *epoch, id: *id },
            Marker::Sealed { epoch, .. } => {
                // A sealed slot without holds stays without holds.
                let left = member.holds(slot, None).await?.len();
                if left > 0 {
                    return Err(invalid(format!(
                        "{at} is reachable and has {left} held locks in slot {slot} that are unknown to \
                         {home}; open the slot on {at}, or wait until those locks are released"
                    )));
                }
                Marker::Moved { epoch: *epoch, to: home.clone() }
            }
            Marker::Open { .. } | Marker::Cancelled { .. } | Marker::Moved { .. } => return Ok(()),
        };
        if member.change_marker(slot, Some(present), &out).await? { Ok(()) } else { Err(changed(slot)) }
    }

    /// Ends a move if a third cluster has the slot open in the epoch that the move was to begin, or later: the slot
    /// went there while a cluster of the move was away. Returns whether the move was ended.
    pub(super) async fn is_left_behind(&self, what: &SlotMove) -> Result<bool> {
        let status = self.status_of(what.slot).await?;
        let is_third = |name: &ClusterName| *name != what.from && *name != what.to;
        let is_later = |marker: &Marker| marker.open().is_some_and(|epoch| epoch >= what.next);
        let home = status.markers.iter().find(|(name, marker)| is_third(name) && is_later(marker));
        let Some((home, _)) = home else { return Ok(false) };
        for (name, marker) in status.markers.iter().filter(|(_, marker)| marker.id() == Some(what.id)) {
            self.take_out(what.slot, name, marker, home).await?;
        }
        Ok(true)
    }

    /// Frees the copies that were not adopted. Fails if the old cluster can still tell which originals stand.
    async fn free_copies(&self, slot: Slot, at: &Member) -> Result<()> {
        for hold in at.holds(slot, None).await? {
            let Some(label) = &hold.copy else { continue };
            let original = match self.members.get(&label.from).await {
                Ok(member) => member.marker(slot).await.unwrap_or(None),
                Err(_) => None,
            };
            if is_sealed_for(original.as_ref(), label.id) {
                return Err(invalid(format!(
                    "{} is reachable and still knows which locks are held; resume the migration instead",
                    label.from
                )));
            }
            at.drop_copy(slot, &hold).await?;
        }
        Ok(())
    }

    /// Closes a slot on a cluster that has come back after you replaced it with [`force`](Self::force).
    ///
    /// The slot is only closed if another cluster has it open in a later epoch. Returns whether it was closed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`]: a cluster does not respond.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, call the method again.
    pub async fn retire(&self, slot: Slot, at: &ClusterName) -> Result<bool> {
        let status = self.status_of(slot).await?;
        let present = status.marker(at).filter(|marker| !matches!(marker, Marker::Moved { .. }));
        let later = status.open().find(|open| status.epoch_at(open) > status.epoch_at(at));
        let (Some(present), Some(later)) = (present, later) else { return Ok(false) };
        let gone = Marker::Moved { epoch: present.epoch(), to: later.clone() };
        self.members.get(at).await?.change_marker(slot, Some(present), &gone).await
    }
}

/// Refuses to open a slot on `to` that is open on another cluster.
fn check_closed(slot: Slot, status: &SlotStatus, to: &ClusterName) -> Result<()> {
    let Some(open) = status.open().find(|open| *open != to) else { return Ok(()) };
    Err(invalid(format!(
        "slot {slot} is open on {open}, which is reachable; migrate the slot, or abort or resume its migration"
    )))
}

fn changed(slot: Slot) -> Error {
    Error::new(ErrorKind::Unavailable, format!("slot {slot} was changed by another process; try again"))
}

/// Waits until every lease that began before this call must have ended.
async fn wait_out(slot: Slot, longest_ttl: Duration, observer: &dyn MoveObserver) {
    let wait = longest_ttl.mul_f64(1.02) + Duration::from_secs(1);
    let reason = format!("leases of up to {longest_ttl:?} must expire first, which takes {wait:?}");
    observer.tell(&Event::Waiting { slot, reason });
    time::sleep(wait).await;
}
