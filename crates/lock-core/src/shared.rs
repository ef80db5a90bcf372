//! Shared locks: the read side of a read-write lock.

use std::time::Duration;

use crate::{
    backend::traits::{Backend, WaitingBackend},
    claim::Mode,
    error::{Error, Result, already_held, timed_out},
    guard::LockGuard,
    key::Key,
    locker::Locker,
    wait::recovery_pause::outlast_pause,
};

impl<B: WaitingBackend> Locker<B> {
    /// Acquires a shared lock on `key`, waiting while a writer holds the key or is waiting for it.
    ///
    /// This works like `tokio::sync::RwLock::read`, but across machines. Any number of readers can hold a key together.
    /// The writer is an ordinary [`lock`](Self::lock) on the same key. Once a writer is waiting, new readers wait too,
    /// so a steady stream of readers cannot starve it. A reader that crashes delays a writer for at most one TTL.
    ///
    /// # Order of readers and writers
    ///
    /// Only a writer that holds the key or waits for it keeps new readers out. A failed `try_lock` doesn't, except
    /// briefly on ZooKeeper. If a waiting writer crashes, Redis and PostgreSQL keep the readers waiting for up to three
    /// seconds. File locks have weaker guarantees, which `lock-file` describes.
    ///
    /// A waiting writer doesn't stop new readers in the following cases. It still never overlaps with them:
    ///
    /// - On Redis and PostgreSQL, the writer's process has been paused for a second or more.
    /// - The writer uses [`retrying`](Self::retrying), which repeats `try_lock` instead of joining the queue.
    /// - On Redis and PostgreSQL, another reader of the same locker is already waiting ahead of the writer. All waiting
    ///   readers of a locker acquire the key together. Readers that arrive after that wait for the writer, so it isn't
    ///   starved.
    /// - Redis has just restarted. The writer can take a few seconds to reconnect and join the queue again.
    ///
    /// # Fencing
    ///
    /// If two locks on a key conflict, the later one has the larger [fencing token](LockGuard::fencing_token). Readers
    /// don't conflict with each other, so their tokens can be equal and have no particular order. A resource should
    /// therefore reject a read whose token is smaller than that of the last write, and a write whose token is smaller
    /// than that of any earlier read or write.
    ///
    /// # What is not guaranteed
    ///
    /// You cannot upgrade a shared lock or downgrade an exclusive one. A task that holds a shared lock and calls `lock`
    /// on the same key waits for itself forever. So does a task that acquires a second shared lock, if a writer has
    /// started waiting in between. Inside [`with_lock_shared`](Self::with_lock_shared), the first call fails with
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput). The second is allowed, but logs a `possible deadlock` warning.
    ///
    /// Unless the backend serves waiters [in order](crate::inspect::Waiting::Fifo), a steady stream of writers can
    /// starve readers.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::{AnyLocker, Result};
    ///
    /// async fn build_report(locks: &AnyLocker) -> Result<()> {
    ///     // Other reports can run at the same time, but `locks.lock("prices")` has to wait.
    ///     let guard = locks.lock_shared("prices").await?;
    ///     guard.run(async { println!("reading with token {}", guard.fencing_token()) }).await?;
    ///     guard.release().await
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Unsupported`](crate::ErrorKind::Unsupported): the backend has no
    ///   [shared locks](crate::inspect::Capabilities::shared).
    /// - Any error of [`lock`](Self::lock).
    ///
    /// # Cancel safety
    ///
    /// The same as [`lock`](Self::lock).
    #[doc(alias("read", "read_lock", "RwLock", "ReadWriteLock"))]
    pub async fn lock_shared(&self, key: impl AsRef<str>) -> Result<LockGuard> {
        let key: &str = key.as_ref();
        self.check_not_nested(key, Mode::Shared)?;
        let call = self.observe(key, Mode::Shared);
        call.end(self.backend().lock_shared(Key::new(key)?).await).map(|guard| guard.with_locker(self.id()))
    }

    /// Acquires a [shared lock](Self::lock_shared) on `key`, runs `work`, and releases the lock. Apart from the lock
    /// being shared, this is the same as [`with_lock`](Self::with_lock).
    ///
    /// # Errors
    ///
    /// Those of [`lock_shared`](Self::lock_shared) and of [`with_lock`](Self::with_lock).
    ///
    /// # Cancel safety
    ///
    /// The same as [`with_lock`](Self::with_lock).
    #[doc(alias = "with_read_lock")]
    pub async fn with_lock_shared<T, E: From<Error>>(
        &self,
        key: impl AsRef<str>,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        let guard = self.lock_shared(key.as_ref()).await?;
        guard.run_and_release(work).await
    }

    /// Acquires a [shared lock](Self::lock_shared) on `key`, and returns an error if that takes longer than `timeout`.
    /// The timeout works like that of [`lock_timeout`](Self::lock_timeout).
    ///
    /// # Errors
    ///
    /// [`Busy`](crate::ErrorKind::Busy) on timeout, and any error of [`lock_shared`](Self::lock_shared).
    ///
    /// # Cancel safety
    ///
    /// The same as [`lock`](Self::lock).
    pub async fn lock_shared_timeout(&self, key: impl AsRef<str>, timeout: Duration) -> Result<LockGuard> {
        let key: &str = key.as_ref();
        if !timeout.is_zero() {
            self.check_not_nested(key, Mode::Shared)?;
        }
        let call = self.observe(key, Mode::Shared);
        let guard = call.end(self.backend().try_lock_shared_for(Key::new(key)?, timeout).await)?;
        guard.map(|guard| guard.with_locker(self.id())).ok_or_else(|| timed_out(key, timeout))
    }
}

impl<B: Backend> Locker<B> {
    /// Acquires a [shared lock](Self::lock_shared) on `key` without waiting.
    ///
    /// # Errors
    ///
    /// - [`Busy`](crate::ErrorKind::Busy): a writer holds the key or is waiting for it.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported): the backend has no shared locks.
    /// - Any other error of [`try_lock`](Self::try_lock).
    ///
    /// # Cancel safety
    ///
    /// The same as [`try_lock`](Self::try_lock).
    #[doc(alias = "try_read")]
    pub async fn try_lock_shared(&self, key: impl AsRef<str>) -> Result<LockGuard> {
        let key: &str = key.as_ref();
        let attempt = || async { self.backend().try_lock_shared(Key::new(key)?).await };
        let guard = self.observe(key, Mode::Shared).end(outlast_pause(self.backend(), attempt).await)?;
        guard.map(|guard| guard.with_locker(self.id())).ok_or_else(|| already_held(key))
    }
}
