//! The requests that a backend implements so that its shard slots can be migrated.

use std::{fmt, future::Future, sync::Arc};

use crate::{
    backend::{lease_store::LeaseStore, queue_store::QueueStore},
    claim::{Claim, OwnerId},
    error::Result,
    key::Key,
    shard::{
        epochs::OpenEpochs,
        marker::{ClusterName, Marker, MoveId},
        slot::{Epoch, Slot},
    },
    token::FencingToken,
};

/// The requests that the migration tool sends to one cluster.
///
/// Each method is one round trip to the servers, or a few related ones. Any method may be retried, and its requests may
/// be executed after the caller has given up.
///
/// Migrations are only safe if the backend follows this rule: the atomic step that grants a key must also check that
/// the slot's marker is open in the epoch of the granted token. Renewals, releases and reads do not depend on the
/// marker.
pub trait SlotStore: Send + Sync + 'static {
    /// Returns a string that uniquely identifies this cluster and never changes.
    fn identity(&self) -> impl Future<Output = Result<String>> + Send;

    /// Reads the markers of all slots that have one from a quorum.
    fn markers(&self) -> impl Future<Output = Result<Vec<(Slot, Marker)>>> + Send;

    /// Reads the marker of `slot` from a quorum.
    fn marker(&self, slot: Slot) -> impl Future<Output = Result<Option<Marker>>> + Send;

    /// Atomically changes the marker of `slot` from `from` to `to`. Returns `false` and changes nothing if the current
    /// marker is different. The new marker must be as durable as a lock.
    fn change_marker(
        &self,
        slot: Slot,
        from: Option<&Marker>,
        to: &Marker,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Reads the held locks in `slot` from a quorum, or only those on `key`. The result must include every lock that
    /// may be held, and all copies.
    fn holds(&self, slot: Slot, key: Option<&Key>) -> impl Future<Output = Result<Vec<SlotHold>>> + Send;

    /// Stores copies of held locks on this cluster, with no expiry.
    ///
    /// Each copy must only be stored if the slot's marker equals `preparing` in the same atomic step. Otherwise, this
    /// returns `false`. No other claim has an entry in that state, so each copy is first in its queue.
    fn put_copies(
        &self,
        slot: Slot,
        preparing: &Marker,
        copies: &[SlotHold],
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Deletes a copy, but only if it has not been adopted and still belongs to the same migration.
    fn drop_copy(&self, slot: Slot, copy: &SlotHold) -> impl Future<Output = Result<()>> + Send;
}

/// A [`QueueStore`] whose shard slots can be migrated.
pub trait MovableQueue: QueueStore + SlotStore {
    /// Returns the cache of open epochs. A store that has to read every slot's marker to check one slot can share this
    /// cache and update the other slots too.
    fn epochs(&self) -> Arc<OpenEpochs> {
        Arc::default()
    }

    /// Attaches the copy of the lock of `claim`'s owner to `session`, if the slot is open in `epoch`. Returns `None` if
    /// there is no copy.
    ///
    /// The call must be safe to repeat. If the slot is not open in that epoch, the error's source is
    /// [`NotOpen`](crate::movable::NotOpen).
    fn adopt(
        &self,
        session: &Self::Session,
        claim: &Claim,
        epoch: Epoch,
        token: FencingToken,
    ) -> impl Future<Output = Result<Option<Self::Entry>>> + Send;
}

/// A [`LeaseStore`] whose shard slots can be migrated.
pub trait MovableLease: LeaseStore + SlotStore {
    /// Gives the copy of the lock of `claim`'s owner a lease with the claim's TTL, if the slot is open in `epoch`.
    /// Returns `false` if there is definitely no copy.
    ///
    /// The call must be safe to repeat. If the slot is not open in that epoch, the error's source is
    /// [`NotOpen`](crate::movable::NotOpen).
    fn adopt(&self, claim: &Claim, epoch: Epoch) -> impl Future<Output = Result<bool>> + Send;
}

/// A lock that is or may be held on a cluster, or a copy of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotHold {
    /// The key.
    pub key: Key,
    /// The holder's owner ID.
    pub owner: OwnerId,
    /// The lock's fencing token, which a migration does not change.
    pub token: FencingToken,
    /// The label of a copy that has not been adopted yet, or `None` for any other lock.
    pub copy: Option<CopyLabel>,
}

/// Where the copy of a lock came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyLabel {
    /// The cluster that has the original.
    pub from: ClusterName,
    /// The migration that created the copy.
    pub id: MoveId,
}

impl CopyLabel {
    /// Parses the output of [`Display`](fmt::Display). Returns `None` for any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (from, id) = text.strip_prefix("copy:")?.split_once(':')?;
        Some(Self { from: from.parse().ok()?, id: id.parse().ok()? })
    }
}

impl fmt::Display for CopyLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "copy:{}:{}", self.from, self.id)
    }
}
