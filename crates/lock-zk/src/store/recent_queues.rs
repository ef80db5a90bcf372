//! Predicts whether the queue of a key exists.
//!
//! A batch must create exactly the queues that are missing, or the whole batch fails. A recently used queue probably
//! exists. Any other is probably missing if the application has a key per order, but not if it shares a fixed set of
//! keys with other processes. A wrong prediction only costs time.

use std::{
    hash::{BuildHasher, RandomState},
    sync::atomic::{AtomicU8, Ordering::Relaxed},
    time::Duration,
};

use lock_core::{__private::ExpiringMap, backend::BootInstant};
use parking_lot::Mutex;

/// How long a queue counts as recently used. Servers check for empty queues once a minute.
pub(super) const RECENT_FOR: Duration = Duration::from_secs(15);

/// After an unknown queue has turned out to exist, this many in a row must be new before the next is assumed to be.
const NEW_IN_A_ROW: u8 = 16;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Prediction {
    Exists,
    Missing,
    Unknown,
}

#[derive(Default)]
pub(crate) struct RecentQueues {
    hasher: RandomState,
    /// The hashes of the queues' paths.
    used: ExpiringMap<u64, ()>,
    /// How many more new queues it takes until unknown queues are assumed to be missing.
    doubt: AtomicU8,
    /// Until when other processes are assumed to use the same keys.
    shared_until: Mutex<Option<BootInstant>>,
}

impl RecentQueues {
    pub(crate) fn predict(&self, queue: &str) -> Prediction {
        if self.used.contains_unexpired(&self.hasher.hash_one(queue)) {
            Prediction::Exists
        } else if self.doubt.load(Relaxed) == 0 {
            Prediction::Missing
        } else {
            Prediction::Unknown
        }
    }

    /// Records that a node was added to `queue`, for which there was this `prediction`.
    pub(crate) fn add(&self, queue: &str, prediction: Prediction, was_new: bool) {
        self.used.insert(self.hasher.hash_one(queue), (), BootInstant::now().after(RECENT_FOR));
        if prediction != Prediction::Exists {
            let update = |doubt: u8| Some(if was_new { doubt.saturating_sub(1) } else { NEW_IN_A_ROW });
            let _ = self.doubt.fetch_update(Relaxed, Relaxed, update);
        }
        // Another process has either created the queue or deleted it.
        if (prediction == Prediction::Exists) == was_new {
            *self.shared_until.lock() = Some(BootInstant::now().after(4 * RECENT_FOR));
        }
    }

    /// Returns whether other processes have recently used keys of this locker.
    pub(crate) fn are_shared(&self) -> bool {
        self.shared_until.lock().is_some_and(|until| BootInstant::now() < until)
    }

    pub(crate) fn remove(&self, queue: &str) {
        self.used.remove(&self.hasher.hash_one(queue));
    }
}
