//! An in-process locker for tests that can simulate lost locks, errors and delays.

mod admin;
mod backend;
mod detach;
mod hold;
mod permits;
mod servers;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

#[cfg(doc)]
use lock_core::Evict;
use lock_core::{
    ErrorKind, Locker, LossReason,
    inspect::{Capabilities, Identity},
};

pub use backend::TestBackend;
use servers::Servers;

/// An in-process locker for tests that can simulate lost locks, errors and delays. It requires the Cargo feature
/// `testing`.
///
/// If your code accepts an [`AnyLocker`](crate::AnyLocker), you can use this to test how it handles server failures
/// without running a server. It dereferences to [`Locker`], and clones share the same locks and settings.
///
/// # Differences from a server
///
/// - A lock only expires when you call [`lose`](Self::lose), so its remaining time is `Duration::MAX`. A detached lock
///   also expires by itself, on tokio's clock.
/// - A guard reports a loss or an eviction immediately. With a server, that can take until the next renewal.
/// - After [`Evict::ToldFirst`], the key stays locked for the default TTL of 10 seconds, on tokio's clock.
/// - Waiters are always served in order, and a listing always has one page.
///
/// # Examples
///
/// ```
/// use lock_local::{AnyLocker, ErrorKind, Result, testing::TestLocker};
///
/// /// The code under test.
/// async fn pay(locks: &AnyLocker, charge: impl Future<Output = ()>) -> Result<()> {
///     let guard = locks.lock("orders/42").await?;
///     guard.run(charge).await?;
///     guard.release().await
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// let test = TestLocker::new();
/// let locks = AnyLocker::from(test.clone());
///
/// let lost = pay(&locks, async { assert!(test.lose("orders/42")) }).await;
/// assert_eq!(lost.unwrap_err().kind(), ErrorKind::Lost);
///
/// test.fail_with(Some(ErrorKind::Unavailable));
/// let result = pay(&locks, async { panic!("must not charge without the lock") }).await;
/// assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
///
/// test.fail_with(None);
/// assert!(pay(&locks, async {}).await.is_ok(), "the servers are back");
/// # }
/// ```
#[doc(alias("mock", "fake"))]
#[derive(Clone, Debug, Default)]
pub struct TestLocker(Locker<TestBackend>);

lock_core::deref_to_locker!(TestLocker, TestBackend, new);

impl TestLocker {
    /// Creates a locker in which all keys are free and no failures are simulated. It supports every feature.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a locker that reports `capabilities` and rejects the calls that they don't include, so that a test fails
    /// where your production backend would.
    ///
    /// Pass that backend's constant, such as `RedlockLocker::CAPABILITIES`. Shared locks, scheduled jobs and large
    /// semaphores then fail with the same errors as there. An unsupported eviction fails with the same [`ErrorKind`].
    #[must_use]
    pub fn with_capabilities(capabilities: Capabilities) -> Self {
        Self(Locker::new(TestBackend::new(Arc::new(Servers::new(capabilities)), None)))
    }

    /// Returns another client of the same simulated servers, as if it had connected with
    /// [`Options::with_name`](crate::Options::with_name). As on a server, only the locks of a named client have an
    /// [`identity`](crate::inspect::LockHolder::identity).
    ///
    /// All clients share their locks, capabilities and simulated failures. Closing one doesn't close the others.
    #[must_use]
    pub fn named(&self, name: &str) -> Self {
        Self(Locker::new(TestBackend::new(Arc::clone(self.servers()), Some(Identity::here(name)))))
    }

    /// Simulates the expiry of the lock on `key`. Its guard reports the lock as lost, and another client can acquire
    /// the key immediately. If the lock is shared, all readers lose it. Returns whether the key was held.
    #[must_use = "assert on the result to check that the key was held"]
    pub fn lose(&self, key: &str) -> bool {
        self.lose_with(key, LossReason::Deadline)
    }

    /// Like [`lose`](Self::lose), but the guard reports `reason`, for example that its maximum hold time has passed.
    #[must_use = "assert on the result to check that the key was held"]
    pub fn lose_with(&self, key: &str, reason: LossReason) -> bool {
        let entries = self.servers().lock().entries.remove(key).unwrap_or_default();
        // All guards report the loss before dropping the entries frees the key.
        entries.values().for_each(|entry| entry.validity.end(reason));
        !entries.is_empty()
    }

    /// Makes every request fail with an error of this kind, until you pass `None`.
    ///
    /// This affects acquiring, releasing, `verify`, run history, and listing and breaking locks. Held locks stay held,
    /// and a release that fails still frees its key. Calls that wait return the error immediately, as if their retries
    /// had failed too. A call that is already waiting fails when its turn comes.
    pub fn fail_with(&self, kind: Option<ErrorKind>) {
        self.servers().lock().failure = kind;
    }

    /// Delays every later acquire call by `time`.
    pub fn delay(&self, time: Duration) {
        self.servers().lock().delay = time;
    }

    fn servers(&self) -> &Arc<Servers> {
        &self.backend().servers
    }
}
