//! Detects a caller that waits for a key inside the scope that holds it.
//!
//! Each thread has a stack of the scopes whose work it is running. An async scope is only on that stack while its work
//! is being polled, so other tasks, and other branches of a `join!`, don't see it.

use std::{
    cell::RefCell,
    mem,
    num::NonZeroU64,
    sync::atomic::{AtomicU64, Ordering},
};

use crate::key::Key;

thread_local! {
    static SCOPES: RefCell<Vec<HeldKeys>> = const { RefCell::new(Vec::new()) };
}

/// Identifies a locker together with its clones and wrappers. On another locker, the same key may be another lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LockerId(NonZeroU64);

impl LockerId {
    pub(crate) fn new() -> Self {
        static CREATED: AtomicU64 = AtomicU64::new(0);
        Self(NonZeroU64::MIN.saturating_add(CREATED.fetch_add(1, Ordering::Relaxed)))
    }

    /// Logs a warning if a scope around the caller holds `key`.
    #[inline]
    pub(crate) fn warn_if_nested(self, key: &Key) {
        if self.count_held(|held| held == key) > 0 {
            warn(key);
        }
    }

    /// Logs a warning if the scopes around the caller hold all `count` permits of the semaphore `name`.
    pub(crate) fn warn_if_nested_in_all_permits(self, name: &Key, count: usize) {
        let is_permit =
            |key: &Key| key.permit().is_some_and(|(of, index)| of == name.as_str() && index < count);
        if self.count_held(is_permit) >= count {
            warn(name);
        }
    }

    fn count_held(self, is_match: impl Fn(&Key) -> bool) -> usize {
        with_scopes(|scopes| {
            scopes.iter().flat_map(HeldKeys::iter).filter(|(id, key)| *id == self && is_match(key)).count()
        })
    }
}

#[cold]
fn warn(key: &Key) {
    tracing::warn!(
        ?key,
        "possible deadlock: locking a key inside the scope that already holds it; locks are not reentrant, so \
         pass the guard to the inner code instead"
    );
}

/// Calls `access` with this thread's stack. Returns the default if the thread is exiting and has destroyed its stack.
fn with_scopes<T: Default>(access: impl FnOnce(&mut Vec<HeldKeys>) -> T) -> T {
    SCOPES.try_with(|scopes| access(&mut scopes.borrow_mut())).unwrap_or_default()
}

/// The keys that a scope holds.
#[derive(Default)]
pub(crate) struct HeldKeys {
    /// Separate from the rest, so that a scope with a single key doesn't allocate a list.
    first: Option<(LockerId, Key)>,
    rest: Vec<(LockerId, Key)>,
}

impl HeldKeys {
    pub(crate) fn new(mut keys: impl Iterator<Item = (LockerId, Key)>) -> Self {
        Self { first: keys.next(), rest: keys.collect() }
    }

    /// Returns the keys of all scopes around the caller, for a call that continues on another thread.
    pub(crate) fn current() -> Self {
        with_scopes(|scopes| Self::new(scopes.iter().flat_map(Self::iter).cloned()))
    }

    /// Calls `work` inside this scope.
    pub(crate) fn enter<T>(&mut self, work: impl FnOnce() -> T) -> T {
        with_scopes(|scopes| scopes.push(mem::take(self)));
        let _entered = Entered(self);
        work()
    }

    fn iter(&self) -> impl Iterator<Item = &(LockerId, Key)> {
        self.first.iter().chain(&self.rest)
    }
}

/// Takes a scope off the stack when it is dropped, even if the work panics.
struct Entered<'a>(&'a mut HeldKeys);

impl Drop for Entered<'_> {
    #[inline]
    fn drop(&mut self) {
        *self.0 = with_scopes(Vec::pop).unwrap_or_default();
    }
}
