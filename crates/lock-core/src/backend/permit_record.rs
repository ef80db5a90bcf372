//! What the servers store for a semaphore.

use crate::claim::OwnerId;

/// A ticket or a held permit, as the servers store it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermitRecord {
    /// The name on the servers, which is unique among the records of the semaphore.
    pub name: String,
    /// What the record represents.
    pub kind: PermitRecordKind,
}

/// The meaning of a [`PermitRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermitRecordKind {
    /// A caller is waiting.
    Ticket {
        /// The ID of the ticket.
        id: OwnerId,
        /// The number of permits that the caller specified. It only accepts an index below this.
        count: usize,
    },
    /// The permit with this index is not free. Several records can have the same index.
    Held(usize),
}

/// A change to the records of a semaphore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PermitChange {
    /// A record was created. This is ignored if its name is already known.
    Added(PermitRecord),
    /// The record with this name was deleted. This is ignored if the name is unknown.
    Removed(String),
}
