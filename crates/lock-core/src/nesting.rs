//! Detects a caller that waits for a key inside the scope that holds it.
//!
//! Each thread has a stack of the locks whose work it is running. The locks of an async scope are only on that stack
//! while its work is being polled, so other tasks, and other branches of a `join!`, don't see them.

use std::{
    cell::RefCell,
    hash::BuildHasher,
    num::NonZeroU64,
    sync::atomic::{AtomicU64, Ordering},
};

use foldhash::fast::FixedState;

thread_local! {
    static HELD: RefCell<Vec<LockId>> = const { RefCell::new(Vec::new()) };
}

/// Identifies a locker together with its clones and wrappers. On another locker, the same key may be another lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LockerId(NonZeroU64);

/// A locker and the hash of a key. That is cheaper than a copy of the key, and a collision only causes a false warning.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LockId(LockerId, u64);

impl LockerId {
    pub(crate) fn new() -> Self {
        static CREATED: AtomicU64 = AtomicU64::new(0);
        Self(NonZeroU64::MIN.saturating_add(CREATED.fetch_add(1, Ordering::Relaxed)))
    }

    #[inline]
    pub(crate) fn lock_id(self, key: &str) -> LockId {
        LockId(self, FixedState::default().hash_one(key))
    }

    /// Logs a warning if a scope around the caller holds `key`.
    #[inline]
    pub(crate) fn warn_if_nested(self, key: &str) {
        self.warn_if_nested_in_all(key, [key].into_iter());
    }

    /// Logs a warning about `name` if the scopes around the caller hold all of the `keys` that it could get.
    #[inline]
    pub(crate) fn warn_if_nested_in_all(self, name: &str, mut keys: impl Iterator<Item: AsRef<str>>) {
        if with_held(|held| !held.is_empty() && keys.all(|key| held.contains(&self.lock_id(key.as_ref())))) {
            warn(name);
        }
    }
}

#[cold]
fn warn(key: &str) {
    tracing::warn!(
        ?key,
        "possible deadlock: locking a key inside the scope that already holds it; locks are not reentrant, so \
         pass the guard to the inner code instead"
    );
}

/// Calls `access` with this thread's stack. Returns the default if the thread is exiting and has destroyed its stack.
#[inline]
fn with_held<T: Default>(access: impl FnOnce(&mut Vec<LockId>) -> T) -> T {
    HELD.try_with(|held| access(&mut held.borrow_mut())).unwrap_or_default()
}

/// Returns the locks of all scopes around the caller, for a call that continues on another thread.
pub(crate) fn enclosing_locks() -> Vec<LockId> {
    with_held(|held| held.clone())
}

/// Calls `work` inside a scope that holds `locks`.
#[inline]
pub(crate) fn inside<T>(locks: impl IntoIterator<Item = LockId>, work: impl FnOnce() -> T) -> T {
    let outer_len = with_held(|held| {
        let outer_len = held.len();
        held.extend(locks);
        outer_len
    });
    let _entered = Entered { outer_len };
    work()
}

/// Takes a scope's locks off the stack when it is dropped, even if the work panics.
struct Entered {
    outer_len: usize,
}

impl Drop for Entered {
    #[inline]
    fn drop(&mut self) {
        with_held(|held| held.truncate(self.outer_len));
    }
}
