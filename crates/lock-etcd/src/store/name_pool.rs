//! The entry names that a session can safely reuse.
//!
//! etcd retains every name until its history is compacted, and each read of a queue scans all names that were ever in
//! it. A session therefore reuses names. A name only becomes free when the first deletion of its entry is confirmed,
//! and no delayed request to create or delete that entry can be in flight.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use lock_core::backend::OwnerId;
use parking_lot::Mutex;

use crate::{
    protocol::names::{self, stem_of},
    store::entry::Attempt,
};

#[derive(Default)]
pub(crate) struct NamePool(Mutex<PoolState>);

#[derive(Default)]
struct PoolState {
    /// Names that can be used again.
    free: Vec<String>,
    /// The names of claims that may or may not have an entry.
    pending: HashMap<OwnerId, String>,
    /// The attempts of claims whose callers were cancelled.
    cancelled: HashMap<OwnerId, Arc<Attempt>>,
    /// The claims whose cleanup changes the fence. A delayed cleanup request may still delete their names.
    fenced: HashSet<OwnerId>,
}

impl NamePool {
    /// How many free names are searched for a name of the same queue.
    const MAX_SEARCHED: usize = 128;

    /// Returns a name that starts with `stem`. Only the owner part of a free name is reused, because the stem
    /// determines the queue and the mode.
    pub(crate) fn take(&self, stem: &str, owner: OwnerId) -> String {
        let PoolState { free, pending, .. } = &mut *self.0.lock();
        let recent = free.len().saturating_sub(Self::MAX_SEARCHED);
        let name = match free[recent..].iter().rposition(|name| stem_of(name) == stem) {
            Some(found) => free.swap_remove(recent + found),
            None => free.pop().map_or_else(
                || names::entry(stem, owner),
                |other| format!("{stem}{}", &other[stem_of(&other).len()..]),
            ),
        };
        pending.insert(owner, name.clone());
        name
    }

    /// Returns the name that was taken for the claim `owner`, unless the claim is settled.
    pub(crate) fn pending_name(&self, owner: OwnerId) -> Option<String> {
        self.0.lock().pending.get(&owner).cloned()
    }

    /// Stops tracking the claim `owner`, because its entry is known, or because it has no entry and never will. Returns
    /// the claim's name, unless a delayed cleanup request may delete it.
    pub(crate) fn settle(&self, owner: OwnerId) -> Option<String> {
        let mut state = self.0.lock();
        state.cancelled.remove(&owner);
        let name = state.pending.remove(&owner);
        let is_fenced = state.fenced.remove(&owner);
        name.filter(|_| !is_fenced)
    }

    /// Records that `attempt` continues after the caller of the claim `owner` was cancelled.
    pub(crate) fn mark_cancelled(&self, owner: OwnerId, attempt: Arc<Attempt>) {
        self.0.lock().cancelled.insert(owner, attempt);
    }

    /// Returns the attempt of a cancelled claim, whose outcome determines what to clean up. Returns `None` once the
    /// claim is fenced.
    pub(crate) fn cancelled_attempt(&self, owner: OwnerId) -> Option<Arc<Attempt>> {
        let state = self.0.lock();
        state.cancelled.get(&owner).filter(|_| !state.fenced.contains(&owner)).cloned()
    }

    /// Records that the cleanup of the claim `owner` changes the fence, regardless of the outcome of its attempt.
    pub(crate) fn mark_fenced(&self, owner: OwnerId) {
        self.0.lock().fenced.insert(owner);
    }

    pub(crate) fn recycle(&self, name: String) {
        self.0.lock().free.push(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fenced_claim_leaves_no_state_and_its_name_is_not_reused() {
        let names = NamePool::default();
        let owner = OwnerId::parse(&"7".repeat(32)).unwrap();
        names.take("queue/", owner);
        names.mark_fenced(owner);
        assert_eq!(names.settle(owner), None, "a delayed cleanup may delete the name");
        let PoolState { free, pending, cancelled, fenced } = &*names.0.lock();
        assert!(free.is_empty() && pending.is_empty() && cancelled.is_empty() && fenced.is_empty());
    }
}
