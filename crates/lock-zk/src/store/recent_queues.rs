//! Tracks the queues that were used recently, and therefore probably exist.
//!
//! Servers remove empty queues, and a new key has no queue yet. Creating a node in a missing queue would make the whole
//! batch fail, so only nodes in recently used queues are batched.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
    mem,
    time::Duration,
};

use lock_core::backend::BootInstant;
use parking_lot::{Mutex, MutexGuard};

/// A queue counts as used lately for one to two such times. Servers look for empty queues once a minute.
const LATELY: Duration = Duration::from_secs(10);

/// The hashes of the paths of queues. If two paths share a hash, a batch may fail.
#[derive(Default)]
pub(crate) struct RecentQueues {
    hasher: RandomState,
    used: Mutex<Used>,
}

#[derive(Default)]
struct Used {
    now: HashSet<u64>,
    before: HashSet<u64>,
    /// Since when queues are added to `now`.
    since: Option<BootInstant>,
}

impl RecentQueues {
    pub(crate) fn add(&self, queue: &str) {
        self.used().now.insert(self.hasher.hash_one(queue));
    }

    pub(crate) fn contains(&self, queue: &str) -> bool {
        let hash = self.hasher.hash_one(queue);
        let used = self.used();
        used.now.contains(&hash) || used.before.contains(&hash)
    }

    fn used(&self) -> MutexGuard<'_, Used> {
        let mut used = self.used.lock();
        let now = BootInstant::now();
        let age = now.since(*used.since.get_or_insert(now));
        if age > LATELY {
            let last = mem::take(&mut used.now);
            used.before = if age > 2 * LATELY { HashSet::new() } else { last };
            used.since = Some(now);
        }
        used
    }
}
