//! The guard for a run that is in progress.

use std::{ops::Deref, pin::pin, sync::Arc};

use crate::{
    error::{Error, Result},
    guard::LockGuard,
    recipes::outcome::warn_if_unconfirmed,
};

use super::recorder::RunRecorder;

/// A guard for a run of a scheduled job that this process should execute. It holds the job's lock, and dereferences to
/// [`LockGuard`].
///
/// Pass the work to [`run_and_release`](Self::run_and_release), or call [`done`](Self::done) when it has succeeded. If
/// you drop this guard instead, the run stays pending, and the next process to call [`once`](crate::Locker::once), or
/// one that is already waiting, will run the job. The exception is an [at-most-once](super::Run::start_at_most_once)
/// run, which then counts as failed and is never retried.
///
/// # Examples
///
/// See [`Locker::once`](crate::Locker::once).
#[derive(Debug)]
#[must_use = "dropping this guard releases the lock without completing the run"]
pub struct RunGuard {
    pub(crate) guard: LockGuard,
    pub(crate) recorder: Arc<RunRecorder>,
}

impl RunGuard {
    /// Returns the name of the run, such as `2026-12-18T00:00:00Z` for a daily job.
    #[must_use]
    pub fn name(&self) -> &str {
        self.recorder.name()
    }

    /// Runs `work`, records the run as done if `work` succeeds, and releases the lock. Cancels `work` if the lock is
    /// lost.
    ///
    /// If `work` fails or panics, the lock is still released before this method returns. The run stays pending, unless
    /// it is an [at-most-once](super::Run::start_at_most_once) run or `work` has marked it as done. The
    /// [history](super::RunHistory::failed) shows the failure, but not the error's text, which could contain a secret.
    /// After a lost lock, nothing can be recorded, except if the cause is the maximum hold time.
    ///
    /// A job that reaches the [maximum hold time](crate::Options::with_max_hold) is recorded as failed, even if it
    /// finishes later. Raise the limit, because every retry is likely to fail in the same way.
    ///
    /// To store an outcome of your own, call [`mark_done`](Self::mark_done) or [`mark_failed`](Self::mark_failed) at
    /// the end of `work`. After `mark_failed`, the run isn't recorded as done even if `work` returns `Ok`.
    ///
    /// # Errors
    ///
    /// - The error that `work` returned.
    /// - [`Lost`](crate::ErrorKind::Lost): the lock was lost while `work` was running.
    /// - Any error of [`done`](Self::done). `work` has succeeded, but another process may run the job again.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work` and releases the lock in the background. If `work` has already succeeded, the
    /// run may or may not be recorded.
    pub async fn run_and_release<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let outcome = self.run_scoped(pin!(async { work(&self).await })).await;
        let recorded = self.recorder.finish(&self.guard, outcome.status()).await;
        warn_if_unconfirmed(self.guard.release().await);
        outcome.finish(recorded)
    }

    /// Records the run as done, and then releases the lock.
    ///
    /// Transient errors are retried until the record is stored or the lock is lost.
    ///
    /// # Errors
    ///
    /// - [`Lost`](crate::ErrorKind::Lost): the lock was lost first, so another process may run the job again. If the
    ///   error's [effect](crate::Error::effect) is [`Possible`](crate::backend::Effect::Possible), the run may have
    ///   been recorded before the lock was lost.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported), or another error that retrying cannot fix: the run was not
    ///   recorded.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the run may or may not be recorded, and the lock is released in the background.
    pub async fn done(self) -> Result<()> {
        self.mark_done("").await?;
        // The record is stored. If the release fails, the key becomes free when the lease expires.
        let _ = self.guard.release().await;
        Ok(())
    }

    /// Records the run as done with `outcome`, but keeps the lock.
    ///
    /// You can read the outcome back with [`last_run`](crate::Locker::last_run). It is stored as a single line of at
    /// most 200 characters. If a newer run has already completed, the outcome is not stored.
    ///
    /// Call this before a step that must not be repeated. If the process then crashes, no other process finishes the
    /// job. To protect the whole job in this way, use [`Run::start_at_most_once`](super::Run::start_at_most_once).
    ///
    /// With the outcome [`RunRecord::STARTED`](super::RunRecord::STARTED), this waits for a durable record as that
    /// option does, and can fail in the same ways.
    ///
    /// # Errors
    ///
    /// Same as [`done`](Self::done).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the run may or may not be recorded.
    pub async fn mark_done(&self, outcome: &str) -> Result<()> {
        self.recorder.mark_done(&self.guard, outcome).await
    }

    /// Records that the run failed with `outcome`, so that operators can see it in the
    /// [history](super::RunHistory::failed).
    ///
    /// The run stays pending, and the next process that acquires the lock will run it, unless you have already called
    /// [`mark_done`](Self::mark_done). In that case, later callers get a [`RunFailed`](crate::ErrorKind::RunFailed)
    /// error.
    ///
    /// # Errors
    ///
    /// The errors of [`done`](Self::done), and also transient errors. This method does not retry, because the next
    /// process may be waiting for the lock.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the failure may or may not be recorded.
    pub async fn mark_failed(&self, outcome: &str) -> Result<()> {
        self.recorder.mark_failed(&self.guard, outcome).await
    }

    /// Records that the run has started, so that `lockctl runs` can report a crash. The run stays pending.
    ///
    /// If this fails, the write can still arrive before the release, and undo [`mark_done`](Self::mark_done).
    #[doc(hidden)]
    pub async fn mark_running(&self) -> Result<()> {
        self.recorder.mark_running(&self.guard).await
    }

    /// Converts this guard into a plain [`LockGuard`]. Unless you have called [`mark_done`](Self::mark_done), the run
    /// stays pending for the next process.
    ///
    /// Use this instead of dropping the guard if you want to call [`release`](LockGuard::release), which waits for the
    /// release and reports whether the lock was held until then.
    #[must_use = "dropping the guard releases the lock immediately"]
    pub fn into_guard(self) -> LockGuard {
        self.guard
    }
}

impl Deref for RunGuard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}
