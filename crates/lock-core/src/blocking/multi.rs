//! Locking multiple keys in synchronous code.

use std::{sync::Arc, time::Duration};

use tokio::time;

use crate::{
    any::AnyLocker,
    blocking::{BlockingLocker, block_on, release_in_drop},
    error::{Error, Result},
    recipes::{multi_guard::MultiGuard, outcome::Outcome},
    token::FencingToken,
};

impl BlockingLocker {
    /// Acquires the locks on all `keys`, blocking until each one is free.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::lock_all`](crate::Locker::lock_all).
    pub fn lock_all<K: AsRef<str>>(&self, keys: impl IntoIterator<Item = K>) -> Result<BlockingMultiGuard> {
        let (locker, keys) = self.all_for_task(keys);
        block_on(async move { locker.lock_all(keys).await }).map(BlockingMultiGuard::new)
    }

    /// Like [`lock_all`](Self::lock_all), but waits for at most `timeout` in total, and then returns an error.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::lock_all_timeout`](crate::Locker::lock_all_timeout).
    pub fn lock_all_timeout<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        timeout: Duration,
    ) -> Result<BlockingMultiGuard> {
        let (locker, keys) = self.all_for_task(keys);
        block_on(async move { locker.lock_all_timeout(keys, timeout).await }).map(BlockingMultiGuard::new)
    }

    /// Acquires the locks on all `keys` without waiting.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::try_lock_all`](crate::Locker::try_lock_all).
    pub fn try_lock_all<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<BlockingMultiGuard> {
        let (locker, keys) = self.all_for_task(keys);
        block_on(async move { locker.try_lock_all(keys).await }).map(BlockingMultiGuard::new)
    }

    fn all_for_task<K: AsRef<str>>(&self, keys: impl IntoIterator<Item = K>) -> (AnyLocker, Vec<String>) {
        (self.locker().clone(), keys.into_iter().map(|key| key.as_ref().to_owned()).collect())
    }
}

/// A [`MultiGuard`] for synchronous code, returned by [`BlockingLocker::lock_all`].
///
/// Like a [`BlockingGuard`](crate::blocking::BlockingGuard), it waits for the releases when you drop it.
#[derive(Debug)]
#[must_use = "dropping the guard releases the locks immediately"]
pub struct BlockingMultiGuard {
    /// Shared with a background task only while a method waits for that task. `None` once the release has started.
    guard: Option<Arc<MultiGuard>>,
}

impl BlockingMultiGuard {
    pub(super) fn new(guard: MultiGuard) -> Self {
        Self { guard: Some(Arc::new(guard)) }
    }

    pub(super) fn guard(&self) -> &Arc<MultiGuard> {
        self.guard.as_ref().expect("only `release` and `drop` take the guard")
    }

    fn take(&mut self) -> Option<MultiGuard> {
        self.guard.take().and_then(Arc::into_inner)
    }

    /// Returns the fencing token of the lock on `key`, or `None` if `key` is not one of this guard's keys.
    #[must_use]
    pub fn fencing_token(&self, key: &str) -> Option<FencingToken> {
        self.guard().fencing_token(key)
    }

    /// Returns whether all locks are still held, without contacting the server.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.guard().is_held()
    }

    /// Returns how long all locks stay valid if no further renewal succeeds.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.guard().remaining()
    }

    /// Limits how much longer all locks can be held.
    ///
    /// # Errors
    ///
    /// The same as [`MultiGuard::limit_hold`].
    pub fn limit_hold(&self, limit: Duration) -> Result<()> {
        self.guard().limit_hold(limit)
    }

    /// Blocks until any of the locks is lost or `timeout` has passed, and returns `true` if a lock was lost.
    #[must_use = "`true` means that a lock was lost"]
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        let guard = Arc::clone(self.guard());
        let lost = block_on(async move { Ok(time::timeout(timeout, guard.lost()).await.is_ok()) });
        lost.unwrap_or(false) || !self.is_held()
    }

    /// Checks with the servers that all locks are still held.
    ///
    /// # Errors
    ///
    /// The same as [`MultiGuard::verify`].
    pub fn verify(&self) -> Result<()> {
        let guard = Arc::clone(self.guard());
        block_on(async move { guard.verify().await })
    }

    /// Runs `work` and then releases all locks, even if `work` fails or panics. `work` is not cancelled if a lock is
    /// lost.
    ///
    /// # Errors
    ///
    /// The same as [`BlockingGuard::run_and_release`](crate::blocking::BlockingGuard::run_and_release).
    pub fn run_and_release<T, E: From<Error>>(
        self,
        work: impl FnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        Outcome::of_blocking(self.guard().guards(), || work(&self)).after_release(self.release())
    }

    /// Releases all locks. `Ok` means that all of them were held until now.
    ///
    /// # Errors
    ///
    /// The same as [`MultiGuard::release`].
    pub fn release(mut self) -> Result<()> {
        block_on(self.take().expect("tasks drop their reference before the caller continues").release())
    }
}

impl Drop for BlockingMultiGuard {
    fn drop(&mut self) {
        if let Some(guard) = self.take() {
            release_in_drop(guard.release());
        }
    }
}
