//! The simulated servers, which all clients of a `TestLocker` share.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, Key, LockGuard, Result,
    backend::Validity,
    inspect::{Capabilities, Eviction, LockHolder},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::store::LocalBackend;

pub(super) struct Servers {
    pub(super) capabilities: Capabilities,
    pub(super) locks: LocalBackend,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) failure: Option<ErrorKind>,
    pub(super) delay: Duration,
    /// The writer or the readers of each held key, by ID and therefore oldest first.
    pub(super) entries: HashMap<String, BTreeMap<u64, Entry>>,
    pub(super) records: HashMap<Key, String>,
    pub(super) evictions: HashMap<Key, Eviction>,
    /// How often each key was resumed. This is added to its tokens, because waiters get theirs when they arrive.
    pub(super) resumes: HashMap<Key, u64>,
}

/// One holder. Dropping it wakes the next waiter, which must not happen while the state is locked.
pub(super) struct Entry {
    pub(super) lock: LockGuard,
    pub(super) holder: LockHolder,
    pub(super) validity: Arc<Validity>,
    /// Whether the guard can still remove this entry. It can't once the whole lock has been broken or detached.
    pub(super) is_releasable: bool,
    pub(super) detached_until: Option<Instant>,
}

impl Servers {
    pub(super) fn new(capabilities: Capabilities) -> Self {
        Self { capabilities, locks: LocalBackend::default(), state: Mutex::default() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the state for one request, or the simulated failure.
    pub(super) fn request(&self) -> Result<MutexGuard<'_, State>> {
        let state = self.lock();
        match state.failure {
            Some(kind) => Err(Error::new(kind, "simulated failure from `TestLocker::fail_with`")),
            None => Ok(state),
        }
    }

    pub(super) fn check_available(&self, key: &Key) -> Result<()> {
        self.request().map(drop).map_err(|error| error.with_key(key))
    }

    pub(super) fn remove_if(&self, key: &Key, id: u64, condition: impl FnOnce(&Entry) -> bool) {
        let mut state = self.lock();
        let Some(entries) = state.entries.get_mut(key.as_str()) else { return };
        let removed = if entries.get(&id).is_some_and(condition) { entries.remove(&id) } else { None };
        if entries.is_empty() {
            state.entries.remove(key.as_str());
        }
        drop(state);
        drop(removed);
    }
}
