//! Finds the locks of the scopes around a caller, so that it doesn't wait for one of them.
//!
//! Each thread has a stack of the locks whose work it is running. The locks of an async scope are only on that stack
//! while its work is being polled, so other tasks, and other branches of a `join!`, don't see them.
//!
//! A match fails the call, so it must be certain. The stack therefore refers to the holds themselves, which have the
//! exact key and know whether they were lost.

use std::{
    cell::RefCell,
    slice,
    sync::{Arc, Weak},
};

use tokio::task;

use crate::{
    guard::{Hold, LockGuard, LockerId},
    key::Key,
};

thread_local! {
    /// Each entry has the task of its scope, because work that calls `block_on` can run unrelated tasks on this thread.
    static HELD: RefCell<Stack> = const { RefCell::new(Vec::new()) };
}

type Stack = Vec<(Option<task::Id>, ScopedLocks)>;

/// A lock whose scope is running. The reference is weak, because a strong one would keep an in-process lock held.
#[derive(Clone)]
pub(crate) struct ScopedLock(LockerId, Weak<dyn Hold>);

impl ScopedLock {
    #[inline]
    fn of(guard: &LockGuard) -> Option<Self> {
        Some(Self(guard.locker()?, guard.downgrade()))
    }
}

/// The locks of one scope. They are put on the stack for every poll, so several of them share one entry.
#[derive(Clone)]
pub(crate) enum ScopedLocks {
    One(ScopedLock),
    Many(Arc<[ScopedLock]>),
}

impl ScopedLocks {
    fn as_slice(&self) -> &[ScopedLock] {
        match self {
            Self::One(lock) => slice::from_ref(lock),
            Self::Many(locks) => locks,
        }
    }
}

/// The guards under which some work runs.
pub(crate) enum Scope<'a> {
    One(&'a LockGuard),
    Many(Arc<[ScopedLock]>),
}

impl<'a> Scope<'a> {
    #[inline]
    pub(crate) fn of(guards: &'a [LockGuard]) -> Self {
        match guards {
            [guard] => Self::One(guard),
            _ => Self::Many(guards.iter().filter_map(ScopedLock::of).collect()),
        }
    }

    #[inline]
    pub(crate) fn locks(&self) -> Option<ScopedLocks> {
        match self {
            Self::One(guard) => ScopedLock::of(guard).map(ScopedLocks::One),
            Self::Many(locks) => Some(ScopedLocks::Many(Arc::clone(locks))),
        }
    }
}

/// Calls `access` with this thread's stack. Returns the default if the thread is exiting and has destroyed its stack.
#[inline]
fn with_held<T: Default>(access: impl FnOnce(&mut Stack) -> T) -> T {
    HELD.try_with(|held| access(&mut held.borrow_mut())).unwrap_or_default()
}

fn of_this_task(held: &Stack) -> impl Iterator<Item = &ScopedLocks> {
    let task = task::try_id();
    held.iter().filter(move |(owner, _)| *owner == task).map(|(_, locks)| locks)
}

/// Returns whether any scope is running on this thread. This is the only cost for a call outside all scopes.
#[inline]
pub(crate) fn is_in_scope() -> bool {
    with_held(|held| !held.is_empty())
}

/// Returns the locks of `locker` that the scopes around the caller still hold, if `is_wanted` accepts their keys.
pub(crate) fn held_around(locker: LockerId, is_wanted: impl Fn(&Key) -> bool) -> Vec<Arc<dyn Hold>> {
    let mut holds: Vec<Arc<dyn Hold>> = with_held(|held| {
        let locks = of_this_task(held).flat_map(ScopedLocks::as_slice).filter(|lock| lock.0 == locker);
        locks.filter_map(|lock| lock.1.upgrade()).filter(|hold| is_wanted(hold.key())).collect()
    });
    // Blocking work continues after a loss, and can acquire the key again. This may call an observer, so the stack
    // must not be borrowed.
    holds.retain(|hold| !hold.remaining().is_zero());
    holds
}

/// Returns the locks of all scopes around the caller, for a call that continues on another thread.
pub(crate) fn enclosing_locks() -> Vec<ScopedLocks> {
    with_held(|held| of_this_task(held).cloned().collect())
}

/// Calls `work` inside a scope that holds `locks`.
#[inline]
pub(crate) fn inside<T>(locks: impl IntoIterator<Item = ScopedLocks>, work: impl FnOnce() -> T) -> T {
    let outer_len = with_held(|held| {
        let (outer_len, task) = (held.len(), task::try_id());
        held.extend(locks.into_iter().map(|lock| (task, lock)));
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
