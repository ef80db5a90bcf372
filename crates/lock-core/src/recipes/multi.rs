//! Locking multiple keys. Every caller acquires them in the same order, which avoids deadlocks.

use std::{
    future::{self, Future},
    mem,
    pin::pin,
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::Instant;

use crate::{
    backend::traits::{Backend, WaitingBackend},
    error::{Error, ErrorKind, Result},
    guard::{LockGuard, check_held, poll_work},
    key::Key,
    locker::Locker,
    recipes::outcome::Outcome,
    token::FencingToken,
    wait::hold_time,
};

impl<B: WaitingBackend> Locker<B> {
    /// Acquires the locks on all `keys`, waiting until each one is free.
    ///
    /// The keys are always acquired in sorted order, so two calls to `lock_all` cannot deadlock each other. Each key
    /// takes its own round trip. While the call waits for one key, it already holds the earlier ones, and other clients
    /// have to wait for those.
    ///
    /// You can still deadlock if you call this while holding another lock. To avoid that, acquire all keys in one call,
    /// or use [`try_lock_all_for`](Self::try_lock_all_for).
    ///
    /// # Errors
    ///
    /// - [`InvalidInput`](ErrorKind::InvalidInput): `keys` is empty or contains a duplicate, or a key is empty or too
    ///   long.
    /// - [`Lost`](ErrorKind::Lost): one lock was lost while waiting for the next.
    /// - Any error of [`lock`](Self::lock).
    ///
    /// After an error, the locks that were already acquired are released in the background, because the servers may be
    /// unreachable.
    ///
    /// # Cancel safety
    ///
    /// Same as [`lock`](Self::lock), for each key.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::{AnyLocker, Result};
    ///
    /// async fn transfer(locks: &AnyLocker, from: &str, to: &str) -> Result<()> {
    ///     let accounts = locks.lock_all([from, to]).await?;
    ///     accounts
    ///         .run_and_release(async |accounts| {
    ///             println!("take from {from}, with token {:?}", accounts.fencing_token(from));
    ///             Ok(())
    ///         })
    ///         .await
    /// }
    /// ```
    #[doc(alias("lock_many", "multi_lock", "multilock"))]
    pub async fn lock_all<K: AsRef<str>>(&self, keys: impl IntoIterator<Item = K>) -> Result<MultiGuard> {
        let acquire = lock_each(sorted(keys)?, |key| async move { self.lock(key.as_str()).await.map(Some) });
        Ok(acquire.await?.expect("a wait ends with a lock or with an error"))
    }

    /// Like [`lock_all`](Self::lock_all), but waits for at most `timeout` in total. Returns `Ok(None)` if a key is
    /// still held by another client when the timeout expires.
    ///
    /// `Ok(None)` means that you hold none of the keys. It is not an error, so `?` does not catch it, and you must
    /// check the `Option`. As with [`try_lock_for`](Self::try_lock_for), the timeout never interrupts the first attempt
    /// on a key, and transient errors are retried until the timeout.
    ///
    /// # Errors
    ///
    /// Same as [`lock_all`](Self::lock_all).
    ///
    /// # Cancel safety
    ///
    /// Same as [`lock_all`](Self::lock_all).
    pub async fn try_lock_all_for<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        timeout: Duration,
    ) -> Result<Option<MultiGuard>> {
        let start = Instant::now();
        let remaining = move || timeout.saturating_sub(start.elapsed());
        lock_each(sorted(keys)?, |key| async move { self.try_lock_for(key.as_str(), remaining()).await })
            .await
    }
}

impl<B: Backend> Locker<B> {
    /// Acquires the locks on all `keys` without waiting. Returns `Ok(None)` if any of them is already held.
    ///
    /// `Ok(None)` means that you hold none of the keys. It is not an error, so `?` does not catch it, and you must
    /// check the `Option`.
    ///
    /// On `lock-kube` and `lock-object`, this can wait for one TTL for each key whose holder has crashed, like
    /// [`try_lock`](Self::try_lock).
    ///
    /// # Errors
    ///
    /// Same as [`lock_all`](Self::lock_all), except that a failed request is not retried.
    ///
    /// # Cancel safety
    ///
    /// Same as [`try_lock`](Self::try_lock), for each of the keys.
    pub async fn try_lock_all<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Option<MultiGuard>> {
        lock_each(sorted(keys)?, |key| async move { self.try_lock(key.as_str()).await }).await
    }
}

/// Validates the keys, and sorts them into the order in which every caller acquires them.
fn sorted<K: AsRef<str>>(keys: impl IntoIterator<Item = K>) -> Result<Vec<Key>> {
    let mut keys = keys.into_iter().map(|key| Key::new(key.as_ref())).collect::<Result<Vec<_>>>()?;
    keys.sort_unstable();
    let invalid = |message: &str| Error::new(ErrorKind::InvalidInput, message).without_effect();
    if let Some(pair) = keys.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(invalid("the same key is listed twice; remove the duplicate").with_key(&pair[0]));
    }
    if keys.is_empty() { Err(invalid("the list of keys is empty; pass at least one key")) } else { Ok(keys) }
}

async fn lock_each<F: Future<Output = Result<Option<LockGuard>>>>(
    keys: Vec<Key>,
    mut lock: impl FnMut(Key) -> F,
) -> Result<Option<MultiGuard>> {
    let mut held = MultiGuard { guards: Vec::with_capacity(keys.len()) };
    for key in keys {
        // Waiting for a key can take a long time, during which the earlier locks can be lost.
        let Some(guard) = hold_time::excluding(&held.guards, pin!(held.run(lock(key)))).await?? else {
            // Wait for the releases, so that a caller that tries a single key next isn't blocked by its own lock.
            let mut failures = held.release_each().await.into_iter().filter_map(Result::err);
            let failure = failures.find(|error| error.kind() != ErrorKind::Lost);
            return failure.map_or(Ok(None), Err);
        };
        held.guards.push(guard);
    }
    hold_time::restart(&held.guards);
    Ok(Some(held))
}

/// A guard for multiple locks, returned by [`Locker::lock_all`]. It counts as lost as soon as any one lock is lost.
///
/// Like a [`LockGuard`], it releases the locks in the background when you drop it.
///
/// # Examples
///
/// ```
/// use lock_core::{AnyLocker, Result};
///
/// async fn swap(locks: &AnyLocker) -> Result<()> {
///     let Some(seats) = locks.try_lock_all(["seats/1a", "seats/1b"]).await? else {
///         println!("another client holds one of the seats");
///         return Ok(());
///     };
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
    guards: Vec<LockGuard>,
}

impl MultiGuard {
    pub(crate) fn guards(&self) -> &[LockGuard] {
        &self.guards
    }

    /// Returns the fencing token of the lock on `key`, or `None` if `key` is not one of this guard's keys.
    #[must_use]
    pub fn fencing_token(&self, key: &str) -> Option<FencingToken> {
        let guard = self.guards.iter().find(|guard| guard.key().as_str() == key);
        guard.map(LockGuard::fencing_token)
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
        if losses.next().await.is_none() {
            // Before the first key is held, there is nothing to lose.
            future::pending().await
        }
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
        let output =
            future::poll_fn(|context| poll_work(&self.guards, lost.as_mut(), work.as_mut(), context));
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

    async fn release_each(mut self) -> Vec<Result<()>> {
        let guards = mem::take(&mut self.guards).into_iter().rev();
        join_all(guards.map(LockGuard::release)).await
    }
}

impl Drop for MultiGuard {
    fn drop(&mut self) {
        // Release in reverse order. A waiter for the same keys is woken by the first, and then finds the others free.
        self.guards.drain(..).rev().for_each(drop);
    }
}
