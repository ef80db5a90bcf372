//! Tracks the queues that were used recently, and therefore probably exist.
//!
//! Servers remove empty queues, and a new key has no queue yet. Creating a node in a missing queue would make the whole
//! batch fail, so only nodes in recently used queues are batched.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use lock_core::backend::{BootInstant, ExpiringMap};

/// How long a queue counts as recently used. Servers check for empty queues once a minute.
const RECENT_FOR: Duration = Duration::from_secs(15);

/// The hashes of the queues' paths. A collision can only cause a batch to fail.
#[derive(Default)]
pub(crate) struct RecentQueues {
    hasher: RandomState,
    used: ExpiringMap<u64, ()>,
}

impl RecentQueues {
    pub(crate) fn add(&self, queue: &str) {
        self.used.insert(self.hasher.hash_one(queue), (), BootInstant::now().after(RECENT_FOR));
    }

    pub(crate) fn contains(&self, queue: &str) -> bool {
        self.used.contains_unexpired(&self.hasher.hash_one(queue))
    }
}
