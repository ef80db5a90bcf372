//! Semaphores for synchronous code.

use std::{collections::BTreeMap, ops::Deref, time::Duration};

use crate::{
    blocking::{BlockingGuard, BlockingLocker, BlockingMultiGuard, block_on},
    error::{Error, Result},
    holder::listing::LockHolder,
    permits::{MultiPermit, Permit, Permits},
    recipes::outcome::Outcome,
    token::FencingToken,
};

impl BlockingLocker {
    /// Returns a distributed semaphore called `name` that allows up to `count` concurrent holders. See
    /// [`Locker::permits`](crate::Locker::permits).
    #[must_use]
    #[doc(alias = "semaphore")]
    pub fn permits(&self, name: impl AsRef<str>, count: usize) -> BlockingPermits {
        BlockingPermits { permits: self.locker().permits(name.as_ref(), count), _locks: self.clone() }
    }
}

/// [`Permits`] for synchronous code, returned by [`BlockingLocker::permits`]. It is cheap to clone.
///
/// # Examples
///
/// ```
/// use lock_core::BlockingLocker;
///
/// fn train(locks: &BlockingLocker) -> anyhow::Result<()> {
///     locks.permits("gpus", 4).acquire()?.run_and_release(|permit| train_on(permit.slot()))
/// }
/// # fn train_on(_gpu: usize) -> anyhow::Result<()> { Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct BlockingPermits {
    permits: Permits,
    /// Keeps the locker open.
    _locks: BlockingLocker,
}

impl BlockingPermits {
    /// Acquires a permit, blocking until one is free.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::acquire`].
    pub fn acquire(&self) -> Result<BlockingPermit> {
        let permits = self.permits.clone();
        block_on(async move { permits.acquire().await }).map(BlockingPermit::new)
    }

    /// Acquires a permit, and returns an error if none becomes free within `timeout`.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::acquire_timeout`].
    pub fn acquire_timeout(&self, timeout: Duration) -> Result<BlockingPermit> {
        let permits = self.permits.clone();
        block_on(async move { permits.acquire_timeout(timeout).await }).map(BlockingPermit::new)
    }

    /// Acquires a permit if one is free.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::try_acquire`].
    pub fn try_acquire(&self) -> Result<BlockingPermit> {
        let permits = self.permits.clone();
        block_on(async move { permits.try_acquire().await }).map(BlockingPermit::new)
    }

    /// Acquires `n` permits, blocking until it has all of them.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::acquire_many`].
    pub fn acquire_many(&self, n: usize) -> Result<BlockingMultiPermit> {
        let permits = self.permits.clone();
        block_on(async move { permits.acquire_many(n).await }).map(BlockingMultiPermit::new)
    }

    /// Acquires `n` permits, and returns an error if that takes longer than `timeout`.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::acquire_many_timeout`].
    pub fn acquire_many_timeout(&self, n: usize, timeout: Duration) -> Result<BlockingMultiPermit> {
        let permits = self.permits.clone();
        block_on(async move { permits.acquire_many_timeout(n, timeout).await }).map(BlockingMultiPermit::new)
    }

    /// Acquires `n` permits without waiting.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::try_acquire_many`].
    pub fn try_acquire_many(&self, n: usize) -> Result<BlockingMultiPermit> {
        let permits = self.permits.clone();
        block_on(async move { permits.try_acquire_many(n).await }).map(BlockingMultiPermit::new)
    }

    /// Changes the number of permits for this value and its clones, including the calls that are already waiting.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::set_count`].
    pub fn set_count(&self, count: usize) -> Result<()> {
        self.permits.set_count(count)
    }

    /// Returns the current holders of the permits.
    ///
    /// # Errors
    ///
    /// The same as [`Permits::holders`].
    pub fn holders(&self) -> Result<Vec<LockHolder>> {
        let permits = self.permits.clone();
        block_on(async move { permits.holders().await })
    }
}

/// A [`Permit`] held by synchronous code. It dereferences to [`BlockingGuard`], and dropping it waits for the release.
#[derive(Debug)]
#[must_use = "dropping the permit releases it immediately; bind it to a name such as `_permit`"]
pub struct BlockingPermit {
    guard: BlockingGuard,
    slot: usize,
}

impl BlockingPermit {
    fn new(permit: Permit) -> Self {
        Self { slot: permit.slot(), guard: BlockingGuard::new(permit.into_guard()) }
    }

    /// Returns the permit index, starting at 0. No two holders have the same index at the same time.
    #[must_use]
    pub fn slot(&self) -> usize {
        self.slot
    }

    /// Runs `work` and then releases the permit, even if `work` fails or panics. `work` is not cancelled if the permit
    /// is lost.
    ///
    /// # Errors
    ///
    /// The same as [`BlockingGuard::run_and_release`].
    pub fn run_and_release<T, E: From<Error>>(
        self,
        work: impl FnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        self.run_scoped(|| work(&self)).after_release(self.release())
    }

    /// Releases the permit. `Ok` means that it was held until now.
    ///
    /// # Errors
    ///
    /// The same as [`Permit::release`].
    pub fn release(self) -> Result<()> {
        self.guard.release()
    }
}

impl Deref for BlockingPermit {
    type Target = BlockingGuard;

    fn deref(&self) -> &BlockingGuard {
        &self.guard
    }
}

/// A [`MultiPermit`] held by synchronous code. It dereferences to [`BlockingMultiGuard`], and dropping it waits for the
/// releases.
#[derive(Debug)]
#[must_use = "dropping the permits releases them immediately; bind them to a name such as `_permits`"]
pub struct BlockingMultiPermit {
    guard: BlockingMultiGuard,
    tokens: BTreeMap<usize, FencingToken>,
}

impl BlockingMultiPermit {
    fn new(permits: MultiPermit) -> Self {
        Self { tokens: permits.fencing_tokens(), guard: BlockingMultiGuard::new(permits.into_guard()) }
    }

    /// Returns the permit indexes in ascending order. They are not necessarily adjacent.
    #[must_use]
    pub fn slots(&self) -> Vec<usize> {
        self.tokens.keys().copied().collect()
    }

    /// Returns the [fencing token](Permit#fencing) of each permit, by its index.
    #[must_use]
    pub fn fencing_tokens(&self) -> BTreeMap<usize, FencingToken> {
        self.tokens.clone()
    }

    /// Runs `work` and then releases the permits, even if `work` fails or panics. `work` is not cancelled if a permit
    /// is lost.
    ///
    /// # Errors
    ///
    /// The same as [`BlockingGuard::run_and_release`].
    pub fn run_and_release<T, E: From<Error>>(
        self,
        work: impl FnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        Outcome::of_blocking(self.guard().guards(), || work(&self)).after_release(self.release())
    }

    /// Releases the permits. `Ok` means that all of them were held until now.
    ///
    /// # Errors
    ///
    /// The same as [`MultiPermit::release`].
    pub fn release(self) -> Result<()> {
        self.guard.release()
    }
}

impl Deref for BlockingMultiPermit {
    type Target = BlockingMultiGuard;

    fn deref(&self) -> &BlockingMultiGuard {
        &self.guard
    }
}
