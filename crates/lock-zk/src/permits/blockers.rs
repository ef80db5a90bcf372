//! Remembers the entries that kept this locker from acquiring a permit.
//!
//! The placeholders of evicted holders have no marker, so their permits appear free. A locker that finds such an entry
//! counts the permit as held for as long as the entry exists. It doesn't create a marker for other clients,
//! because if it then crashed, it would block every permit that it had marked.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// The maximum number of entries to remember. Dropping one only costs another attempt.
const MAX_BLOCKERS: usize = 4_096;

/// The path of an entry, by the node of its semaphore and its permit index.
type Paths = BTreeMap<(String, usize), String>;

#[derive(Default)]
pub(crate) struct Blockers(watch::Sender<Paths>);

impl Blockers {
    pub(crate) fn add(&self, permit: (String, usize), path: String) {
        self.0.send_modify(|paths| {
            if paths.len() >= MAX_BLOCKERS {
                paths.clear();
            }
            paths.insert(permit, path);
        });
    }

    /// Forgets the entry at `path`, unless another has replaced it.
    pub(super) fn remove(&self, parent: &str, index: usize, path: &str) {
        let permit: (String, usize) = (parent.to_owned(), index);
        self.0.send_if_modified(|paths| {
            if paths.get(&permit).is_some_and(|known| known == path) {
                paths.remove(&permit);
            }
            false
        });
    }

    /// Returns the permit indexes and paths for the semaphore whose node is `parent`.
    pub(super) fn of(&self, parent: &str) -> Vec<(usize, String)> {
        let permits = (parent.to_owned(), 0)..=(parent.to_owned(), usize::MAX);
        self.0.borrow().range(permits).map(|((_, index), path)| (*index, path.clone())).collect()
    }

    /// Returns a receiver that reports a change immediately, and again whenever an entry is added.
    pub(super) fn additions(&self) -> watch::Receiver<Paths> {
        let mut additions: watch::Receiver<Paths> = self.0.subscribe();
        additions.mark_changed();
        additions
    }
}
