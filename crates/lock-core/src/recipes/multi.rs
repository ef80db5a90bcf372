//! Locking multiple keys. Every caller acquires them in the same order, which avoids deadlocks.

use std::time::Duration;

use futures_util::{FutureExt, future::join_all};
use tokio::time::Instant;

use crate::{
    backend::traits::{Backend, WaitingBackend},
    capabilities::Scope,
    claim::Mode,
    error::{Error, ErrorKind, OptionalExt, Result, already_held, timed_out},
    guard::LockGuard,
    key::Key,
    locker::Locker,
    recipes::{
        collector::{Collected, Collector},
        multi_guard::MultiGuard,
    },
    util::clock::BootInstant,
};

/// How many keys are tried together at first. This is also the request limit on Kubernetes and S3.
const FIRST_WINDOW: usize = 32;

/// The most keys that are tried together.
const MAX_WINDOW: usize = 256;

impl<B: WaitingBackend> Locker<B> {
    /// Acquires the locks on all `keys`, waiting until each one is free.
    ///
    /// The call waits for the keys in sorted order, so two calls to `lock_all` cannot deadlock each other. While it
    /// waits for one key, it holds the earlier ones, and other clients have to wait for those.
    ///
    /// To save round trips, up to 256 keys are requested from the servers concurrently. If another client holds one of
    /// them, the call releases the keys that sort after it, and then waits. Another client's `try_lock` can therefore
    /// briefly find those keys held.
    ///
    /// You can still deadlock if you call this while holding another lock. To avoid that, acquire all keys in one call,
    /// or use [`lock_all_timeout`](Self::lock_all_timeout).
    ///
    /// # Errors
    ///
    /// - [`InvalidInput`](ErrorKind::InvalidInput): `keys` is empty or contains a duplicate, or a key is empty or too
    ///   long. It is also returned if the call is [nested](Self::with_lock) in a scope that holds a key.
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
        let keys = &sorted(keys)?;
        self.check_none_nested(keys)?;
        let lock = |index: usize| async move { self.lock(keys[index].as_str()).await.map(Some) };
        match self.lock_in_order(keys, true, lock).await? {
            Collected::All(guard) => Ok(guard),
            Collected::Only(_) => unreachable!("a wait ends with a lock or with an error"),
        }
    }

    /// Like [`lock_all`](Self::lock_all), but waits for at most `timeout` in total, and then returns an error.
    ///
    /// As with [`lock_timeout`](Self::lock_timeout), the timeout never interrupts the first attempt on a key, and
    /// transient errors are retried until the timeout.
    ///
    /// # Errors
    ///
    /// - [`Busy`](ErrorKind::Busy): a key was still held when the timeout expired. The error includes that key, and
    ///   the others have been released.
    /// - Any error of [`lock_all`](Self::lock_all).
    ///
    /// # Cancel safety
    ///
    /// Same as [`lock_all`](Self::lock_all).
    pub async fn lock_all_timeout<K: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        timeout: Duration,
    ) -> Result<MultiGuard> {
        let keys = &sorted(keys)?;
        if !timeout.is_zero() {
            self.check_none_nested(keys)?;
        }
        let start = Instant::now();
        let lock = |index: usize| {
            self.lock_timeout(keys[index].as_str(), timeout.saturating_sub(start.elapsed()))
                .map(Result::optional)
        };
        match self.lock_in_order(keys, !timeout.is_zero(), lock).await? {
            Collected::All(guard) => Ok(guard),
            Collected::Only(acquired) => Err(timed_out(keys[acquired].as_str(), timeout)),
        }
    }

    /// Checks all keys first, so that a nested call doesn't wait for the earlier keys or acquire them.
    fn check_none_nested(&self, keys: &[Key]) -> Result<()> {
        keys.iter().try_for_each(|key| self.check_not_nested(key.as_str(), Mode::Exclusive))
    }
}

impl<B: Backend> Locker<B> {
    /// Acquires the locks on all `keys` without waiting.
    ///
    /// The keys are tried one by one in sorted order, which takes a round trip per key. If they were tried
    /// concurrently, two calls could each get some of the same keys, and both fail.
    ///
    /// On `lock-kube` and `lock-object`, this can wait for one TTL for each key whose holder has crashed, like
    /// [`try_lock`](Self::try_lock).
    ///
    /// # Errors
    ///
    /// - [`Busy`](ErrorKind::Busy): a key is held. The error includes that key, and the others have been released.
    /// - Any error of [`lock_all`](Self::lock_all). A failed request is not retried.
    ///
    /// # Cancel safety
    ///
    /// Same as [`try_lock`](Self::try_lock), for each of the keys.
    pub async fn try_lock_all<K: AsRef<str>>(&self, keys: impl IntoIterator<Item = K>) -> Result<MultiGuard> {
        let keys = sorted(keys)?;
        let lock = |index: usize| self.try_lock(keys[index].as_str()).map(Result::optional);
        match self.lock_in_order(&keys, false, lock).await? {
            Collected::All(guard) => Ok(guard),
            Collected::Only(acquired) => Err(already_held(keys[acquired].as_str())),
        }
    }

    /// Acquires the first missing key with `lock`, tries the following ones together, and repeats that.
    ///
    /// Only `lock` can wait, and the call then holds exactly the earlier keys, so it can't deadlock.
    async fn lock_in_order<F: Future<Output = Result<Option<LockGuard>>>>(
        &self,
        keys: &[Key],
        waits: bool,
        lock: impl Fn(usize) -> F,
    ) -> Result<Collected> {
        let mut held = Collector::new();
        // Two calls that don't wait could each get some of their common keys, and both fail. Without servers, there
        // are no round trips to save.
        let mut window = if waits && self.capabilities().scope == Scope::Servers { FIRST_WINDOW } else { 0 };
        while held.len() < keys.len() {
            let next = held.len();
            let Some(guard) = held.keep_during(lock(next)).await?? else { return held.give_up().await };
            held.push(guard);
            // A single key is left to `lock`, which joins its queue with the same request if it is held.
            while let batch @ [_, _, ..] = &keys[held.len()..keys.len().min(held.len() + window)] {
                // Boxed so that calls with two keys don't pay for the size of this future.
                let kept = Box::pin(self.try_together(batch, &mut held)).await?;
                // The wasted attempts stay in proportion to the useful ones.
                window = (4 * kept).clamp(2, MAX_WINDOW);
                if kept < batch.len() {
                    break;
                }
            }
        }
        held.finish().map(Collected::All)
    }

    /// Tries all `keys` concurrently, and adds those before the first one that isn't free to `held`. Returns their
    /// number. A failed attempt counts as a held key, because the caller tries that key again.
    async fn try_together(&self, keys: &[Key], held: &mut Collector) -> Result<usize> {
        let (started_at, before) = (BootInstant::now(), held.len());
        let attempts: Vec<_> = keys.iter().map(|key| self.backend().try_lock(key.clone())).collect();
        let results = held.keep_during(join_all(attempts)).await?;
        let mut guards = results.into_iter().map(|result| result.ok().flatten()).peekable();
        // A lock can reach its maximum hold time while the other attempts are in flight.
        while let Some(Some(guard)) = guards.next_if(|guard| guard.as_ref().is_some_and(LockGuard::is_held)) {
            let call = self.observe(guard.key().as_str(), Mode::Exclusive).since(started_at);
            held.push(call.end(Ok(guard))?.with_locker(self.id()));
        }
        // A release that fails is retried in the background.
        let releases: Vec<_> = guards.flatten().map(LockGuard::release).collect();
        held.keep_during(join_all(releases)).await?;
        Ok(held.len() - before)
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
