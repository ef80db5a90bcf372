//! Deletes copied locks whose originals are gone.
//!
//! A mover copies each held lock to the new cluster without an expiry. If the holder releases the original instead of
//! adopting the copy, then the mover, or an acquire that the copy blocks, has to delete it. Both first list the locks
//! on the old cluster, and then check that it is still sealed for this migration. This order proves that a missing
//! original is really gone: a sealed cluster grants no locks, and a cluster that has lost its data is no longer sealed.

use lock_core::{
    Key, Result,
    movable::{Marker, MoveId, Slot, SlotHold},
};

use crate::{cluster::Member, members::Members};

/// Returns whether the old cluster's `marker` still seals the slot for this migration.
///
/// The slot is sealed from before the first copy is created until none of its locks remain on the old cluster. The
/// absence of a lock only proves that it is gone while the slot is sealed.
pub(crate) fn is_sealed_for(marker: Option<&Marker>, move_id: MoveId) -> bool {
    matches!(marker, Some(Marker::Sealed { id, .. }) if *id == move_id)
}

/// Deletes those `copies` whose originals are gone, and returns their number. All copies must belong to `move_id`.
///
/// A delayed or repeated call is harmless, because it can't delete an adopted copy or a copy from another migration.
pub(crate) async fn drain(
    old: &Member,
    new: &Member,
    slot: Slot,
    copies: &[SlotHold],
    move_id: MoveId,
) -> Result<usize> {
    // The marker is read after the holds: if the cluster had lost its data before, the marker would be missing.
    let holds = old.holds(slot, None).await?;
    if !is_sealed_for(old.marker(slot).await?.as_ref(), move_id) {
        return Ok(0);
    }
    let is_gone =
        |copy: &&SlotHold| !holds.iter().any(|hold| hold.key == copy.key && hold.owner == copy.owner);
    let mut freed = 0;
    for copy in copies.iter().filter(is_gone) {
        new.drop_copy(slot, copy).await?;
        freed += 1;
    }
    Ok(freed)
}

/// Checks the locks that block `key` on the new cluster, and deletes each copy whose original is gone. The mover may
/// have crashed, or may not have reached this copy yet. Returns whether the key may be free now.
pub(crate) async fn drain_key(members: &Members, new: &Member, slot: Slot, key: &Key) -> Result<bool> {
    for hold in new.holds(slot, Some(key)).await? {
        let Some(label) = &hold.copy else { return Ok(false) };
        let old = members.get(&label.from).await?;
        // As in `drain`, the marker is read after the holds.
        if old.holds(slot, Some(key)).await?.iter().any(|held| held.owner == hold.owner) {
            return Ok(false);
        }
        // Without the seal, it isn't safe to delete the copy. Usually the migration has just finished, and the copy is
        // already gone.
        if is_sealed_for(old.marker(slot).await?.as_ref(), label.id) {
            new.drop_copy(slot, &hold).await?;
        }
    }
    Ok(true)
}
