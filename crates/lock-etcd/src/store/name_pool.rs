//! Which names of entries a session may use again.
//!
//! etcd keeps every name until its history is compacted, and each look at a queue passes over all names that were ever
//! in that queue. So a session uses names again. A name qualifies if the first request to delete its entry certainly
//! did so: then no copy of that request, and none of the request for the entry, is under way.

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
pub(crate) struct EntryNames(Mutex<NamesState>);

#[derive(Default)]
struct NamesState {
    /// Names that can be used again.
    free: Vec<String>,
    /// The names of claims that may or may not have an entry.
    entering: HashMap<OwnerId, String>,
    /// The attempts of claims whose callers gave up.
    given_up: HashMap<OwnerId, Arc<Attempt>>,
    /// The claims that are being undone with a change of the fence. A late copy of that undo may delete their names.
    fenced: HashSet<OwnerId>,
}

impl EntryNames {
    /// How many free names are searched for a name of the same queue.
    const MOST_LOOKED_AT: usize = 128;

    /// Returns a name that starts with `stem`. Only the owner part of a free name is reused, because the stem
    /// determines the queue and the mode.
    pub(crate) fn take(&self, stem: &str, owner: OwnerId) -> String {
        let NamesState { free, entering, .. } = &mut *self.0.lock();
        let recent = free.len().saturating_sub(Self::MOST_LOOKED_AT);
        let name = match free[recent..].iter().rposition(|name| stem_of(name) == stem) {
            Some(found) => free.swap_remove(recent + found),
            None => free.pop().map_or_else(
                || names::entry(stem, owner),
                |other| format!("{stem}{}", &other[stem_of(&other).len()..]),
            ),
        };
        entering.insert(owner, name.clone());
        name
    }

    /// Returns the name that was taken for the claim `owner`, unless the claim is settled.
    pub(crate) fn entering(&self, owner: OwnerId) -> Option<String> {
        self.0.lock().entering.get(&owner).cloned()
    }

    /// Forgets the claim `owner`, because its entry is known, or because the claim has no entry and never will. Returns
    /// the name that was taken for the claim, unless a late copy of an undo may delete it.
    pub(crate) fn settled(&self, owner: OwnerId) -> Option<String> {
        let mut state = self.0.lock();
        state.given_up.remove(&owner);
        let (name, is_fenced) = (state.entering.remove(&owner), state.fenced.remove(&owner));
        name.filter(|_| !is_fenced)
    }

    /// Notes that `attempt` goes on without the caller of the claim `owner`.
    pub(crate) fn given_up(&self, owner: OwnerId, attempt: Arc<Attempt>) {
        self.0.lock().given_up.insert(owner, attempt);
    }

    /// Returns the attempt of the claim `owner` if its caller gave up, and its outcome tells what is left to undo.
    pub(crate) fn attempt(&self, owner: OwnerId) -> Option<Arc<Attempt>> {
        let state = self.0.lock();
        state.given_up.get(&owner).filter(|_| !state.fenced.contains(&owner)).cloned()
    }

    /// Notes that the claim `owner` is undone with a change of the fence, whatever becomes of its attempt.
    pub(crate) fn fenced(&self, owner: OwnerId) {
        self.0.lock().fenced.insert(owner);
    }

    pub(crate) fn give_back(&self, name: String) {
        self.0.lock().free.push(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_that_was_undone_with_a_fence_leaves_nothing() {
        let (names, owner) = (EntryNames::default(), OwnerId::parse(&"7".repeat(32)).unwrap());
        names.take("queue/", owner);
        names.fenced(owner);
        assert_eq!(names.settled(owner), None, "a late copy of the undo may delete the name");
        let NamesState { free, entering, given_up, fenced } = &*names.0.lock();
        assert!(free.is_empty() && entering.is_empty() && given_up.is_empty() && fenced.is_empty());
    }
}
