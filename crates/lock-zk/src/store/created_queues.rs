//! Tracks the queues that this locker has created, and decides when to delete them.

use std::{collections::HashSet, mem, sync::Weak};

use lock_core::backend::BootInstant;

use crate::{client::connection::Connection, store::recent_queues::RECENT_FOR};

/// The size of the paths that one request deletes, which is far below its limit.
pub(super) const BATCH_BYTES: usize = 16 << 10;

/// The queues to delete, in two generations. When the young one ends, the old one is deleted.
///
/// A generation ends after [`RECENT_FOR`], so that a deletion doesn't fail the batches of other processes that expect
/// the queue to exist. If no other process shares our keys, it already ends when it fills a request.
#[derive(Default)]
pub(crate) struct CreatedQueues {
    young: HashSet<String>,
    old: HashSet<String>,
    young_bytes: usize,
    young_until: Option<BootInstant>,
    /// The connection that last left a queue.
    pub(super) connection: Weak<Connection>,
}

impl CreatedQueues {
    pub(super) fn record(&mut self, queue: &str, is_ours: bool) {
        if (self.old.remove(queue) || is_ours) && self.young.insert(queue.to_owned()) {
            self.young_bytes += queue.len();
        }
    }

    /// Returns the queues to delete, if the young generation has ended.
    pub(super) fn take_unused(&mut self, are_shared: impl FnOnce() -> bool) -> Option<HashSet<String>> {
        let now = BootInstant::now();
        let is_full = self.young_bytes >= BATCH_BYTES && !are_shared();
        if !is_full && now < *self.young_until.get_or_insert(now.after(RECENT_FOR)) {
            return None;
        }
        (self.young_bytes, self.young_until) = (0, None);
        Some(mem::replace(&mut self.old, mem::take(&mut self.young))).filter(|old| !old.is_empty())
    }

    pub(super) fn take_all(&mut self) -> Vec<String> {
        self.young_bytes = 0;
        self.young.drain().chain(self.old.drain()).collect()
    }
}
