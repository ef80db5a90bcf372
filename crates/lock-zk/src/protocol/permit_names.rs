//! The names of the nodes in the queue of a semaphore.

use lock_core::{
    Key,
    backend::{Claim, OwnerId, PermitRecord, PermitRecordKind},
};

use crate::protocol::names::{self, Prefix};

/// The maximum number of permits in one semaphore. Every acquire lists a node for each held permit.
pub(crate) const MAX_PERMITS: usize = 1_000;

/// The most bytes by which the path of a marker is longer than the path of its entry.
pub(crate) const MARKER_EXTRA_LEN: usize = 30;

/// A child of a semaphore's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Child {
    /// `ticket:<id>:<count>:<sequence number>`
    Ticket { id: OwnerId, count: usize, sequence: i64 },
    /// `held:<index>:<owner>`, followed by `:<ticket>` if the permit was offered to one.
    Marker { index: usize, owner: OwnerId, ticket: Option<OwnerId> },
}

impl Child {
    /// Returns `None` if `name` has an unknown format.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split(':');
        match (parts.next()?, parts.next()?, parts.next()?, parts.next()) {
            ("ticket", id, count, Some(sequence)) => Some(Self::Ticket {
                id: OwnerId::parse(id)?,
                count: count.parse().ok()?,
                sequence: sequence.parse().ok()?,
            }),
            ("held", index, owner, ticket) => Some(Self::Marker {
                index: index.parse().ok()?,
                owner: OwnerId::parse(owner)?,
                ticket: ticket.and_then(OwnerId::parse),
            }),
            _ => None,
        }
    }

    /// Parses the names that have a known format, and sorts the tickets oldest first.
    pub(crate) fn parse_all(names: Vec<String>) -> Vec<(String, Self)> {
        let mut children: Vec<(String, Self)> =
            names.into_iter().filter_map(|name| Self::parse(&name).map(|child| (name, child))).collect();
        // The names break ties, which occur once the server has run out of sequence numbers.
        children.sort_unstable_by(|a, b| (a.1.sequence(), &a.0).cmp(&(b.1.sequence(), &b.0)));
        children
    }

    fn sequence(self) -> Option<i64> {
        if let Self::Ticket { sequence, .. } = self { Some(sequence) } else { None }
    }

    pub(crate) fn record(self, name: String) -> PermitRecord {
        let kind: PermitRecordKind = match self {
            Self::Ticket { id, count, .. } => PermitRecordKind::Ticket { id, count },
            Self::Marker { index, .. } => PermitRecordKind::Held(index),
        };
        PermitRecord { name, kind }
    }
}

/// Returns whether a child of a semaphore's node is a ticket.
pub(crate) fn is_ticket(name: &str) -> bool {
    matches!(Child::parse(name), Some(Child::Ticket { .. }))
}

/// Returns the path of a ticket under `parent`, without the sequence number that the server appends.
pub(crate) fn ticket_stem(parent: &str, id: OwnerId, count: usize) -> String {
    format!("{parent}/ticket:{id}:{count}:")
}

impl Prefix {
    /// Returns the node of the semaphore `name`. It starts with a dot, so no version lists it as a lock.
    pub(crate) fn semaphore(&self, name: &Key) -> String {
        format!("{}/.permits:{}", self.path(), names::encoded(name))
    }

    /// Returns the node of the semaphore and the index if `key` is a permit. Sharded semaphores have no node.
    pub(crate) fn permit(&self, key: &Key) -> Option<(String, usize)> {
        let has_node = !self.is_by_slot() && self.foreign.is_none();
        let (name, index) = key.permit().filter(|(_, index)| *index < MAX_PERMITS && has_node)?;
        Some((self.semaphore(&Key::new(name).ok()?), index))
    }

    /// Returns the path of the marker of `claim`, if its key is a permit.
    pub(crate) fn permit_marker(&self, claim: &Claim) -> Option<String> {
        let (parent, index) = self.permit(claim.key())?;
        let ticket: String = claim.ticket().map(|ticket| format!(":{ticket}")).unwrap_or_default();
        Some(format!("{parent}/held:{index}:{}{ticket}", claim.owner()))
    }
}
