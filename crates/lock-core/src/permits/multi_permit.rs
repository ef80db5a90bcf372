//! The guard for several permits of a semaphore.

use std::{collections::BTreeMap, ops::Deref, pin::pin};

use crate::{
    error::{Error, Result},
    guard::LockGuard,
    recipes::{multi_guard::MultiGuard, outcome::Outcome},
    token::FencingToken,
};

/// Several [permits](crate::Permit) of one semaphore, returned by [`acquire_many`](crate::Permits::acquire_many).
///
/// It dereferences to [`MultiGuard`], and counts as [lost](MultiGuard::lost) as soon as any one permit is lost.
#[derive(Debug)]
#[must_use = "dropping the permits releases them immediately; bind them to a name such as `_permits`"]
pub struct MultiPermit(MultiGuard);

impl MultiPermit {
    pub(super) fn new(guard: MultiGuard) -> Self {
        Self(guard)
    }

    pub(crate) fn into_guard(self) -> MultiGuard {
        self.0
    }

    /// Returns the [permit indexes](crate::Permit::slot) in ascending order. They are not necessarily adjacent.
    #[doc(alias = "indexes")]
    #[must_use]
    pub fn slots(&self) -> Vec<usize> {
        self.fencing_tokens().into_keys().collect()
    }

    /// Returns the [fencing token](crate::Permit#fencing) of each permit, by its index.
    #[must_use]
    pub fn fencing_tokens(&self) -> BTreeMap<usize, FencingToken> {
        let slot =
            |guard: &LockGuard| guard.key().permit().expect("the key of a permit ends with its index").1;
        self.guards().iter().map(|guard| (slot(guard), guard.fencing_token())).collect()
    }

    /// Runs `work` and then releases the permits, even if `work` fails or panics. Cancels `work` if any permit is lost.
    ///
    /// # Errors
    ///
    /// Same as [`LockGuard::run_and_release`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work` and releases the permits in the background.
    pub async fn run_and_release<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let outcome =
            Outcome::of_async(self.guards(), pin!(self.lost()), pin!(async { work(&self).await })).await;
        outcome.after_release(self.release().await)
    }

    /// Releases the permits. `Ok` means that all of them were held until now.
    ///
    /// # Errors
    ///
    /// Same as [`MultiGuard::release`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. If the future is dropped, the releases continue in the background.
    pub async fn release(self) -> Result<()> {
        self.0.release().await
    }
}

impl Deref for MultiPermit {
    type Target = MultiGuard;

    fn deref(&self) -> &MultiGuard {
        &self.0
    }
}
