//! A claim's node, and its position in the queue.

use std::fmt;

use lock_core::{
    Result,
    backend::{Position, Predecessor},
};
use parking_lot::Mutex;

use crate::{
    client::connection::PendingWatch,
    protocol::{foreign::Protocol, names::EntryName, slot::OpenSlot},
};

/// A queue node whose creation was confirmed.
pub struct QueueEntry {
    pub(crate) queue: String,
    pub(crate) name: EntryName,
    /// Whether the node of the queue was created for this entry.
    pub(super) created_queue: bool,
    /// The same for the node of a permit's semaphore.
    pub(crate) created_semaphore: bool,
    pub(super) foreign: Option<Protocol>,
    /// The slot that must be open when the entry reaches the front. This is `None` without sharding, and for an adopted
    /// lock.
    pub(super) slot: Option<OpenSlot>,
    /// The waiter's watch on its own node. It stays until the node is deleted, because removing it would cost a
    /// request.
    pub(super) watch: Mutex<Option<PendingWatch>>,
    /// The name of the conflicting node directly ahead of the predecessor, as of the last listing.
    pub(crate) ahead_of_predecessor: Mutex<Option<String>>,
    /// The path of a permit's marker, until a request to delete it has been sent.
    pub(crate) marker: Mutex<Option<String>>,
}

impl QueueEntry {
    pub(crate) fn new(queue: String, name: EntryName, slot: Option<OpenSlot>) -> Self {
        let (watch, ahead_of_predecessor, marker) = Default::default();
        Self {
            queue,
            name,
            created_queue: false,
            created_semaphore: false,
            foreign: None,
            slot,
            watch,
            ahead_of_predecessor,
            marker,
        }
    }

    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.queue, self.name.as_str())
    }

    /// Returns the position of the entry among the nodes of its queue, and stores which node is ahead of its
    /// predecessor. A reader ignores other readers, unless they were evicted.
    pub(crate) fn locate(&self, children: &[String]) -> Result<Position> {
        let mut entries = Vec::with_capacity(children.len());
        for child in children {
            entries.extend(EntryName::parse_in(child, self.foreign)?);
        }
        if !entries.contains(&self.name) {
            return Ok(Position::Gone);
        }
        let is_shared = self.name.is_shared();
        let conflicts = |entry: &EntryName| !is_shared || !entry.is_shared() || entry.is_placeholder();
        entries.retain(|entry| entry.lead_over(&self.name) > 0 && conflicts(entry));
        if entries.len() > 1 {
            // Moves the two nearest nodes to the front, in order.
            entries.select_nth_unstable_by_key(1, |entry| entry.lead_over(&self.name));
        }
        *self.ahead_of_predecessor.lock() = entries.get(1).map(|entry| entry.as_str().to_owned());
        Ok(entries.first().map_or(Position::First, |nearest| {
            let is_first = entries.len() == 1 && nearest.has_stable_name();
            Position::Behind(Predecessor { name: nearest.as_str().to_owned(), is_first })
        }))
    }

    /// Returns the nodes that block this reader, if all of them belong to a `try_lock` that is behind another reader.
    pub(super) fn failing_writers(&self, children: &[String]) -> Option<Vec<EntryName>> {
        let entries = children.iter().filter_map(|child| EntryName::parse(child).ok().flatten());
        let mut ahead: Vec<EntryName> = entries.filter(|entry| entry.lead_over(&self.name) > 0).collect();
        let is_read = ahead.iter().max_by_key(|entry| entry.lead_over(&self.name))?.is_shared();
        ahead.retain(|entry| !entry.is_shared() || entry.is_placeholder());
        (is_read && ahead.iter().all(EntryName::is_try)).then_some(ahead)
    }
}

impl fmt::Debug for QueueEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueEntry").field("path", &self.path()).finish_non_exhaustive()
    }
}
