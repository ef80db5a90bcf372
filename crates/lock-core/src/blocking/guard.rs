//! The guard for synchronous code.

use std::{fmt, slice, sync::Arc, time::Duration};

use tokio::time;

use crate::{
    blocking::{block_on, release_in_drop},
    error::{Error, Result},
    guard::LockGuard,
    key::Key,
    recipes::outcome::Outcome,
    token::FencingToken,
    validity::LossReason,
};

/// A lock held by synchronous code. It is renewed in the background for as long as the guard is alive.
///
/// Dropping the guard releases the lock and **waits for the server to confirm**, so the key is free even if your
/// process exits right afterward. If the server is unresponsive, the wait lasts for one request timeout, and never more
/// than 5 seconds. `std::process::exit` doesn't run destructors, so it leaves the key locked until the lease expires.
/// On this crate's background thread, the guard releases the lock without waiting.
///
/// The time limit applies to each guard separately. If the server is unresponsive, dropping three guards takes three
/// request timeouts. Don't use or drop a guard in a [forked child process](crate::BlockingLocker#forking).
///
/// Synchronous work cannot be cancelled when the lock is lost. Check [`is_held`](Self::is_held) between the steps of a
/// long job, and send the [fencing token](Self::fencing_token) to the resource that you are protecting.
///
/// # Examples
///
/// ```
/// use lock_core::BlockingLocker;
///
/// fn import(locks: &BlockingLocker, files: &[&str]) -> anyhow::Result<()> {
///     let guard = locks.lock("import")?;
///     for file in files {
///         anyhow::ensure!(guard.is_held(), "lost the lock before importing {file}");
///         println!("importing {} bytes", std::fs::read(file)?.len()); // an early return releases the lock too
///     }
///     Ok(guard.release()?)
/// }
/// ```
#[must_use = "do not use `let _ =`, which releases the lock immediately; bind the guard to a name such as `_guard`, or \
              use `with_lock`"]
pub struct BlockingGuard {
    /// Shared with a background task only while a method waits for that task. `None` once the release has started.
    guard: Option<Arc<LockGuard>>,
}

impl BlockingGuard {
    pub(super) fn new(guard: LockGuard) -> Self {
        Self { guard: Some(Arc::new(guard)) }
    }

    pub(super) fn guard(&self) -> &Arc<LockGuard> {
        self.guard.as_ref().expect("the guard is only taken when it is consumed")
    }

    fn take(&mut self) -> Option<LockGuard> {
        self.guard.take().and_then(Arc::into_inner)
    }

    /// Returns the locked key.
    #[must_use]
    pub fn key(&self) -> &Key {
        self.guard().key()
    }

    /// Returns the fencing token, which you send to the resource that the lock protects.
    #[must_use]
    pub fn fencing_token(&self) -> FencingToken {
        self.guard().fencing_token()
    }

    /// Returns whether this is a [shared lock](crate::BlockingLocker::lock_shared).
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.guard().is_shared()
    }

    /// Returns whether the lock is still held, without contacting the server. See [`LockGuard::is_held`].
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.guard().is_held()
    }

    /// Returns how long the lock stays valid if no further renewal succeeds. See [`LockGuard::remaining`].
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.guard().remaining()
    }

    /// Limits how much longer this lock can be held, so that its key is freed if your thread hangs.
    ///
    /// # Errors
    ///
    /// The same as [`LockGuard::limit_hold`].
    pub fn limit_hold(&self, limit: Duration) -> Result<()> {
        self.guard().limit_hold(limit)
    }

    /// Returns why the lock was lost, or `None` if it is still held.
    #[must_use]
    pub fn loss_reason(&self) -> Option<LossReason> {
        self.guard().loss_reason()
    }

    /// Blocks until the lock is lost or `timeout` has passed, and returns `true` if the lock was lost.
    ///
    /// Use it instead of `thread::sleep` in a loop that must stop when the lock is lost.
    #[must_use = "`true` means that the lock was lost"]
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        let guard = Arc::clone(self.guard());
        let lost = block_on(async move { Ok(time::timeout(timeout, guard.lost()).await.is_ok()) });
        lost.unwrap_or(false) || !self.is_held()
    }

    /// Checks with the server that the lock is still held.
    ///
    /// # Errors
    ///
    /// The same as [`LockGuard::verify`].
    pub fn verify(&self) -> Result<()> {
        let guard = Arc::clone(self.guard());
        block_on(async move { guard.verify().await })
    }

    /// Runs `work` and then releases the lock, even if `work` fails or panics.
    ///
    /// This is [`with_lock`](crate::BlockingLocker::with_lock) for a lock that you have already acquired, for example
    /// with [`lock_timeout`](crate::BlockingLocker::lock_timeout).
    ///
    /// # Errors
    ///
    /// The error that `work` returned, or else [`Lost`](crate::ErrorKind::Lost) if the lock was lost before it was
    /// released. `work` is not started if the lock is already lost.
    pub fn run_and_release<T, E: From<Error>>(
        self,
        work: impl FnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        self.run_scoped(|| work(&self)).after_release(self.release())
    }

    /// Calls [`Outcome::of_blocking`] for this lock.
    pub(super) fn run_scoped<T, E: From<Error>>(&self, work: impl FnOnce() -> Result<T, E>) -> Outcome<T, E> {
        Outcome::of_blocking(slice::from_ref(self.guard()), work)
    }

    /// Keeps the key locked for `valid_for`, so that another process can [resume](crate::BlockingLocker::resume) the
    /// lock with `ticket`.
    ///
    /// # Errors
    ///
    /// The same as [`LockGuard::detach`].
    pub fn detach(mut self, ticket: impl AsRef<str>, valid_for: Duration) -> Result<()> {
        let guard = self.take().expect("tasks drop their reference before the caller continues");
        let ticket = ticket.as_ref().to_owned();
        block_on(guard.detach(ticket, valid_for))
    }

    /// Releases the lock. Unlike dropping the guard, this reports whether the lock was held until now.
    ///
    /// # Errors
    ///
    /// The same as [`LockGuard::release`].
    #[doc(alias = "unlock")]
    pub fn release(mut self) -> Result<()> {
        let guard = self.take().expect("tasks drop their reference before the caller continues");
        block_on(guard.release())
    }
}

impl Drop for BlockingGuard {
    fn drop(&mut self) {
        if let Some(guard) = self.take() {
            release_in_drop(guard.release());
        }
    }
}

impl fmt::Debug for BlockingGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockingGuard").field(self.guard()).finish()
    }
}
