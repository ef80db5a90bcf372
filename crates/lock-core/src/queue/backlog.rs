//! Keeps a long backlog for one key in the process.
//!
//! Each waiter in a server's queue needs an entry and watches, and makes reading that queue more expensive. A locker
//! therefore only lets the first of its waiters join.

use std::{collections::HashMap, sync::Arc, time::Duration};

use tokio::runtime::Handle;

use crate::{key::Key, request::admission::Admission, util::mutex::Mutex};

/// How many waiters of one locker can be in the servers' queue for one key.
const MAX_QUEUED: usize = 128;

/// The backlog of each key that has waiters.
#[derive(Default)]
pub(super) struct Backlogs(Mutex<HashMap<Key, Backlog>>);

struct Backlog {
    admission: Arc<Admission>,
    waiters: usize,
}

/// Counts a waiter as part of its key's backlog until it is dropped.
pub(super) struct Membership<'a> {
    backlogs: &'a Backlogs,
    key: &'a Key,
    /// Decides when the waiter may join the servers' queue.
    pub(super) admission: Arc<Admission>,
}

impl Backlogs {
    /// Adds a waiter. Once it is admitted, it must record a response at least once per `ttl`.
    pub(super) fn join<'a>(&'a self, key: &'a Key, ttl: Duration, runtime: &Handle) -> Membership<'a> {
        let mut backlogs = self.0.lock();
        let backlog = backlogs.entry(key.clone()).or_insert_with(|| Backlog {
            admission: Admission::new(MAX_QUEUED, 2 * ttl, runtime),
            waiters: 0,
        });
        backlog.waiters += 1;
        Membership { backlogs: self, key, admission: Arc::clone(&backlog.admission) }
    }
}

impl Drop for Membership<'_> {
    fn drop(&mut self) {
        let mut backlogs = self.backlogs.0.lock();
        let backlog = backlogs.get_mut(self.key).expect("a backlog stays until its last waiter leaves");
        backlog.waiters -= 1;
        if backlog.waiters == 0 {
            backlogs.remove(self.key);
        }
    }
}
