//! The guard for multiple locks, which are acquired all together or not at all.

use std::{
    future::{self, Future},
    mem,
    pin::pin,
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};

use crate::{
    error::{Error, ErrorKind, Result},
    guard::LockGuard,
    nesting::Scope,
    observe::call::Acquired,
    recipes::outcome::{Outcome, check_held, poll_work},
    token::FencingToken,
    wait::hold_time,
};

/// A guard for multiple locks, returned by [`lock_all`](crate::Locker::lock_all). It counts as lost as soon as any one
/// lock is lost.
///
/// Like a [`LockGuard`], it releases the locks in the background when you drop it.
///
/// # Examples
///
/// ```
/// use lock_core::{AnyLocker, Result};
///
/// async fn swap(locks: &AnyLocker) -> Result<()> {
///     let seats = locks.lock_all(["seats/1a", "seats/1b"]).await?;
///     for seat in ["seats/1a", "seats/1b"] {
///         println!("write {seat}, with token {:?}", seats.fencing_token(seat));
///     }
///     seats.release().await
/// }
/// ```
#[derive(Debug)]
#[must_use = "dropping the guard releases the locks immediately"]
pub struct MultiGuard {
    /// Sorted by key.
    pub(super) guards: Vec<LockGuard>,
}

impl MultiGuard {
    /// Like [`run`](Self::run), but `wait` doesn't count toward the maximum hold time.
    pub(crate) async fn keep_during<F: Future>(&self, wait: F) -> Result<F::Output> {
        hold_time::excluding(&self.guards, pin!(self.run(wait))).await
    }

    pub(crate) fn guards(&self) -> &[LockGuard] {
        &self.guards
    }

    /// Returns the guard of the lock on `key`, or `None` if `key` is not one of this guard's keys.
    ///
    /// Locks are not reentrant, so use this to call a function that expects a [`LockGuard`] instead of locking again.
    #[must_use]
    pub fn guard(&self, key: &str) -> Option<&LockGuard> {
        let index = self.guards.binary_search_by(|guard| guard.key().as_str().cmp(key)).ok()?;
        Some(&self.guards[index])
    }

    /// Returns the fencing token of the lock on `key`, or `None` if `key` is not one of this guard's keys.
    #[must_use]
    pub fn fencing_token(&self, key: &str) -> Option<FencingToken> {
        self.guard(key).map(LockGuard::fencing_token)
    }

    /// Calls [`LockGuard::limit_hold`] for all locks.
    ///
    /// # Errors
    ///
    /// Returns the error of the first lock that fails. The other locks still get the limit.
    pub fn limit_hold(&self, limit: Duration) -> Result<()> {
        self.guards.iter().map(|guard| guard.limit_hold(limit)).fold(Ok(()), Result::and)
    }

    /// Returns whether all locks are still held. See [`LockGuard::is_held`].
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.guards.iter().all(LockGuard::is_held)
    }

    /// Returns how long all locks stay valid if no further renewal succeeds.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.guards.iter().map(LockGuard::remaining).min().unwrap_or(Duration::MAX)
    }

    /// Waits until any of the locks is lost. As with [`LockGuard::lost`], code after this call never runs inside
    /// `run_and_release`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        let mut losses: FuturesUnordered<_> = self.guards.iter().map(LockGuard::lost).collect();
        losses.next().await;
    }

    /// Runs `work`, and cancels it at its next `.await` if any of the locks is lost. See [`LockGuard::run`].
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost): a lock was lost before `work` completed. The error includes its key.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work`. The locks stay held.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output> {
        let (mut lost, mut work) = (pin!(self.lost()), pin!(work));
        let scope = Scope::of(&self.guards);
        let output = future::poll_fn(|context| poll_work(&scope, lost.as_mut(), work.as_mut(), context));
        check_held(&self.guards, output.await.map(Ok))
    }

    /// Runs `work` and then releases all locks, even if `work` fails or panics. Cancels `work` if any lock is lost.
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::run_and_release`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work` and releases the locks in the background.
    pub async fn run_and_release<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let outcome =
            Outcome::of_async(&self.guards, pin!(self.lost()), pin!(async { work(&self).await })).await;
        outcome.after_release(self.release().await)
    }

    /// Checks with the servers that all locks are still held. The checks run concurrently, and each gives the same
    /// guarantee as [`LockGuard::verify`].
    ///
    /// # Errors
    ///
    /// Returns the error of [`LockGuard::verify`] for the first lock that fails.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn verify(&self) -> Result<()> {
        join_all(self.guards.iter().map(LockGuard::verify)).await.into_iter().collect()
    }

    /// Releases all locks, starting with the last key. `Ok` means that all of them were held until now.
    ///
    /// # Errors
    ///
    /// Returns the error of [`LockGuard::release`] for one of the locks that fail, which is
    /// [`Lost`](ErrorKind::Lost) if any of them was lost. The other locks are still released.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. If the future is dropped, the releases continue in the background.
    #[doc(alias = "unlock")]
    pub async fn release(self) -> Result<()> {
        let failures = self.release_each().await.into_iter().filter_map(Result::err);
        failures.min_by_key(|error| error.kind() != ErrorKind::Lost).map_or(Ok(()), Err)
    }

    pub(super) async fn release_each(mut self) -> Vec<Result<()>> {
        let guards = mem::take(&mut self.guards).into_iter().rev();
        join_all(guards.map(LockGuard::release)).await
    }
}

impl Acquired for MultiGuard {
    fn guards_mut(&mut self) -> &mut [LockGuard] {
        &mut self.guards
    }
}

impl Drop for MultiGuard {
    fn drop(&mut self) {
        // Release in reverse order. A waiter for the same keys is woken by the first, and then finds the others free.
        self.guards.drain(..).rev().for_each(drop);
    }
}
