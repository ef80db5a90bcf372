//! The guard for one permit of a semaphore.

use std::{ops::Deref, pin::pin};

use crate::{
    capabilities::DEFAULT_MAX_PERMITS,
    error::{Error, Result},
    guard::{LockGuard, LockerId},
};

/// A permit of a distributed semaphore. It dereferences to [`LockGuard`].
///
/// Each permit is a lock on its own key. For example, permit 3 of `llm/gpt` has the key `llm/gpt#permit3`. Like any
/// lock, it is renewed until you release or drop it, and it can be lost. If the holder crashes, the permit becomes free
/// when its lease expires.
///
/// # Fencing
///
/// [Fencing tokens](LockGuard::fencing_token) increase monotonically for each [permit index](Self::slot), and tokens of
/// different indexes cannot be compared. A resource must therefore store the largest token per index, and reject
/// smaller ones.
///
/// # Examples
///
/// ```
/// use lock_core::{OptionalExt, Permits, Result};
///
/// async fn train(gpus: &Permits) -> Result<()> {
///     let Some(permit) = gpus.try_acquire().await.optional()? else {
///         println!("all GPUs are in use");
///         return Ok(());
///     };
///     permit.run_and_release(async |permit| train_on(permit.slot()).await).await
/// }
/// # async fn train_on(_gpu: usize) -> Result<()> { Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping the permit releases it immediately; bind it to a name such as `_permit`"]
pub struct Permit {
    guard: LockGuard,
    slot: usize,
}

impl Permit {
    /// The number of permits per semaphore that every backend supports. Most support more, as
    /// [`Capabilities::max_permits`](crate::inspect::Capabilities::max_permits) reports.
    pub const MAX_SLOTS: usize = DEFAULT_MAX_PERMITS;

    pub(super) fn new(guard: LockGuard, locker: LockerId) -> Self {
        let (_, slot) = guard.key().permit().expect("the key of a permit ends with its index");
        Self { guard: guard.with_locker(locker), slot }
    }

    /// Returns the permit index, starting at 0. No two holders have the same index at the same time.
    #[doc(alias = "index")]
    #[must_use]
    pub fn slot(&self) -> usize {
        self.slot
    }

    /// Runs `work` and then releases the permit, even if `work` fails or panics. Cancels `work` if the permit is lost.
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::run_and_release`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work` and releases the permit in the background.
    pub async fn run_and_release<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let outcome = self.run_scoped(pin!(async { work(&self).await })).await;
        outcome.after_release(self.release().await)
    }

    /// Releases the permit. `Ok` means that it was held until now.
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::release`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. If the future is dropped, the release continues in the background.
    pub async fn release(self) -> Result<()> {
        self.guard.release().await
    }

    /// Converts the permit into a plain [`LockGuard`], which keeps holding it.
    #[must_use = "dropping the guard releases the permit immediately"]
    pub fn into_guard(self) -> LockGuard {
        self.guard
    }
}

impl Deref for Permit {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}
