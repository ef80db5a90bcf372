//! Leader election for synchronous code.

use std::{mem, time::Duration};

use crate::{
    admin::watch::HolderWatch,
    blocking::{BlockingGuard, BlockingLocker, block_on},
    error::{Error, Result},
    holder::listing::LockHolder,
    recipes::{
        leadership::{Leadership, PublishedTerm},
        outcome::warn_if_unconfirmed,
    },
};

impl BlockingLocker {
    /// Runs a leader election on `key`, and calls `work` on the current thread whenever this process wins it.
    ///
    /// Unlike [`Locker::lead`](crate::Locker::lead), this method cannot cancel `work`, so **`work` must return when the
    /// lock is lost**. Its output is then discarded, and the process rejoins the election. If `work` returns or panics
    /// while it is still the leader, `lead` releases the lock, and returns the output or resumes the panic.
    ///
    /// To stop a thread that is waiting to become the leader, call [`close`](Self::close) from another thread. That
    /// doesn't interrupt `work`, which needs its own signal to stop.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::lead`](crate::Locker::lead).
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use lock_core::{BlockingLocker, Result};
    ///
    /// fn schedule(locks: &BlockingLocker) -> Result<()> {
    ///     locks.lead("scheduler", |guard| {
    ///         while !guard.wait_lost(Duration::from_secs(1)) {
    ///             println!("starting due jobs with token {}", guard.fencing_token());
    ///         }
    ///     })
    /// }
    /// ```
    pub fn lead<T>(&self, key: impl AsRef<str>, mut work: impl FnMut(&BlockingGuard) -> T) -> Result<T> {
        let mut last_loss = None;
        loop {
            let (locker, key) = self.for_task(key.as_ref());
            let guard =
                BlockingGuard::new(block_on(async move { locker.win_election(&key, last_loss).await })?);
            let outcome = guard.run_scoped(|| Ok::<_, Error>(work(&guard)));
            last_loss = guard.loss_reason();
            warn_if_unconfirmed(guard.release());
            if let Ok(output) = outcome.finish(Ok(())) {
                return Ok(output);
            }
        }
    }

    /// Blocks until this process is the leader, like [`Locker::campaign`](crate::Locker::campaign).
    ///
    /// To stop waiting, call [`close`](Self::close) from another thread.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::lead`](crate::Locker::lead).
    pub fn campaign(&self, key: impl AsRef<str>) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.campaign(&key).await }).map(BlockingGuard::new)
    }

    /// Watches who holds `key`, like [`Locker::watch_holder`](crate::Locker::watch_holder).
    pub fn watch_holder(&self, key: impl AsRef<str>) -> BlockingHolderWatch {
        let key = key.as_ref().to_owned();
        BlockingHolderWatch { watch: self.locker().watch_holder(&key), locks: self.clone(), key }
    }
}

impl BlockingGuard {
    /// Makes `leadership` report this process as the leader, like
    /// [`LockGuard::publish_term`](crate::LockGuard::publish_term). Call it in the work of
    /// [`lead`](BlockingLocker::lead), or after [`campaign`](BlockingLocker::campaign).
    pub fn publish_term(&self, leadership: &Leadership) -> PublishedTerm<'_> {
        self.guard().publish_term(leadership)
    }
}

/// A [`HolderWatch`] for synchronous code, returned by [`BlockingLocker::watch_holder`].
#[derive(Debug)]
#[must_use = "a watch does nothing unless you call `changed`"]
pub struct BlockingHolderWatch {
    watch: HolderWatch,
    locks: BlockingLocker,
    key: String,
}

impl BlockingHolderWatch {
    /// Sets how often the server is polled. See [`HolderWatch::with_interval`].
    pub fn with_interval(self, interval: Duration) -> Self {
        Self { watch: self.watch.with_interval(interval), ..self }
    }

    /// Blocks until the holder has changed, and returns the new one, or `None` if the key is free. The first call
    /// returns the current holder.
    ///
    /// # Errors
    ///
    /// The same as [`HolderWatch::changed`].
    pub fn changed(&mut self) -> Result<Option<LockHolder>> {
        // The task has to own the watch. The replacement is only used if the task cannot return it.
        let mut watch = mem::replace(&mut self.watch, self.locks.locker().watch_holder(&self.key));
        let (holder, watch) = block_on(async move { Ok((watch.changed().await, watch)) })?;
        self.watch = watch;
        holder
    }
}
