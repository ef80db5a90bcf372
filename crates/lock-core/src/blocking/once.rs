//! Scheduled jobs for synchronous code.

use std::{ops::Deref, sync::Arc, time::Duration};

use crate::{
    blocking::{BlockingGuard, BlockingLocker, block_on},
    error::{Error, Result},
    guard::LockGuard,
    recipes::{
        once::{Once, Run, RunGuard, RunHistory, RunRecord, recorder::RunRecorder},
        outcome::warn_if_unconfirmed,
    },
};

impl BlockingLocker {
    /// Runs a scheduled job on only one machine, blocking while another process holds the job's lock.
    /// [`Locker::once`](crate::Locker::once) describes the guarantees.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::once`](crate::Locker::once).
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::{BlockingLocker, BlockingOnce, Run};
    ///
    /// fn report(locks: &BlockingLocker, month: &str) -> std::io::Result<()> {
    ///     match locks.once("report", &Run::named(month))? {
    ///         BlockingOnce::Mine(job) => job.run_and_release(|_| std::fs::write("report.txt", month))?,
    ///         BlockingOnce::Done(record) => println!("nothing to do: {record}"),
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn once(&self, key: impl AsRef<str>, run: &Run) -> Result<BlockingOnce> {
        let (locker, key) = self.for_task(key.as_ref());
        let run = run.clone();
        block_on(async move { locker.once(&key, &run).await }).map(BlockingOnce::new)
    }

    /// Like [`once`](Self::once), but doesn't wait if another process holds the job's lock.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::try_once`](crate::Locker::try_once).
    pub fn try_once(&self, key: impl AsRef<str>, run: &Run) -> Result<BlockingOnce> {
        let (locker, key) = self.for_task(key.as_ref());
        let run = run.clone();
        block_on(async move { locker.try_once(&key, &run).await }).map(BlockingOnce::new)
    }

    /// Like [`once`](Self::once), but waits for at most `timeout`.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::once_timeout`](crate::Locker::once_timeout).
    pub fn once_timeout(&self, key: impl AsRef<str>, run: &Run, timeout: Duration) -> Result<BlockingOnce> {
        let (locker, key) = self.for_task(key.as_ref());
        let run = run.clone();
        block_on(async move { locker.once_timeout(&key, &run, timeout).await }).map(BlockingOnce::new)
    }

    /// Returns the last completed run and the last failure of each schedule of the job `key`.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::run_history`](crate::Locker::run_history).
    pub fn run_history(&self, key: impl AsRef<str>) -> Result<RunHistory> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.run_history(&key).await })
    }

    /// Clears the run history of the job `key`, blocking while another process holds the job's lock.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::forget_runs`](crate::Locker::forget_runs).
    pub fn forget_runs(&self, key: impl AsRef<str>) -> Result<()> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.forget_runs(&key).await })
    }
}

/// [`Once`] for synchronous code, returned by [`BlockingLocker::once`].
#[derive(Debug)]
#[must_use = "only run the job if this is `BlockingOnce::Mine`"]
pub enum BlockingOnce {
    /// This process should run the job.
    Mine(BlockingRunGuard),
    /// The run is [already done](Once::Done).
    Done(RunRecord),
}

impl BlockingOnce {
    fn new(once: Once) -> Self {
        match once {
            Once::Mine(RunGuard { guard, recorder }) => {
                Self::Mine(BlockingRunGuard { guard: BlockingGuard::new(guard), recorder })
            }
            Once::Done(record) => Self::Done(record),
        }
    }
}

/// A [`RunGuard`] for synchronous code. It dereferences to [`BlockingGuard`], and dropping it waits for the release.
#[derive(Debug)]
#[must_use = "dropping this guard releases the lock without completing the run"]
pub struct BlockingRunGuard {
    guard: BlockingGuard,
    recorder: Arc<RunRecorder>,
}

impl BlockingRunGuard {
    /// Returns the name of the run, such as `2026-12-18T00:00:00Z` for a daily job.
    #[must_use]
    pub fn name(&self) -> &str {
        self.recorder.name()
    }

    /// Runs `work`, records the run as done if `work` succeeds, and releases the lock, even if `work` fails or panics.
    /// `work` is not cancelled if the lock is lost.
    ///
    /// # Errors
    ///
    /// The same as [`RunGuard::run_and_release`].
    pub fn run_and_release<T, E: From<Error>>(
        self,
        work: impl FnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let outcome = self.run_scoped(|| work(&self));
        let status = outcome.status();
        let (recorder, guard) = self.for_task();
        let recorded = block_on(async move { recorder.finish(&guard, status).await });
        warn_if_unconfirmed(self.guard.release());
        outcome.finish(recorded)
    }

    /// Records the run as done with `outcome`, but keeps the lock.
    ///
    /// # Errors
    ///
    /// The same as [`RunGuard::mark_done`].
    pub fn mark_done(&self, outcome: &str) -> Result<()> {
        let (recorder, guard) = self.for_task();
        let outcome = outcome.to_owned();
        block_on(async move { recorder.mark_done(&guard, &outcome).await })
    }

    /// Records that the run failed with `outcome`, but keeps the lock.
    ///
    /// # Errors
    ///
    /// The same as [`RunGuard::mark_failed`].
    pub fn mark_failed(&self, outcome: &str) -> Result<()> {
        let (recorder, guard) = self.for_task();
        let outcome = outcome.to_owned();
        block_on(async move { recorder.mark_failed(&guard, &outcome).await })
    }

    fn for_task(&self) -> (Arc<RunRecorder>, Arc<LockGuard>) {
        (Arc::clone(&self.recorder), Arc::clone(self.guard.guard()))
    }
}

impl Deref for BlockingRunGuard {
    type Target = BlockingGuard;

    fn deref(&self) -> &BlockingGuard {
        &self.guard
    }
}
