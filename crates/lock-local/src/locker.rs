//! The locker that users call.

use std::time::Duration;

use lock_core::{
    __private::{already_held, timed_out},
    Key, LockGuard, Locker, Result,
    inspect::Capabilities,
};

use crate::{
    block_on::block_on,
    store::{LocalBackend, queues::Mode},
};

/// A locker for the tasks and threads of one process, like a map of mutexes by key.
///
/// It is cheap to clone. Clones share the same locks, but separately created lockers do not.
///
/// It dereferences to [`Locker`], which has the async methods such as `lock`, `try_lock` and `lock_timeout`. In
/// synchronous code, use [`try_lock_now`](Self::try_lock_now), [`blocking_lock`](Self::blocking_lock) or
/// [`blocking_lock_timeout`](Self::blocking_lock_timeout). Tasks and threads wait in the same queue.
///
/// Acquiring doesn't get slower with more waiters or holders. A semaphore can have any number of permits. If it has no
/// more callers than permits, every caller gets one immediately.
///
/// Don't pause tokio's clock when you test a semaphore. A background thread passes permits to waiters, so a timeout can
/// expire before a released permit arrives.
///
/// # Examples
///
/// ```
/// use lock_local::{ErrorKind, LocalLocker};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> lock_local::Result<()> {
/// let locks = LocalLocker::new();
/// let guard = locks.lock("orders/42").await?;
///
/// assert_eq!(locks.try_lock("orders/42").await.unwrap_err().kind(), ErrorKind::Busy);
/// let _other = locks.try_lock("orders/43").await?; // another key is another lock
///
/// drop(guard);
/// let _again = locks.try_lock("orders/42").await?;
/// # Ok(()) }
/// ```
#[doc(alias("mutex", "keyed mutex"))]
#[derive(Clone, Debug, Default)]
pub struct LocalLocker(Locker<LocalBackend>);

impl LocalLocker {
    /// What this backend supports and guarantees.
    pub const CAPABILITIES: Capabilities = crate::store::CAPABILITIES;

    /// Creates a locker in which all keys are free.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The synchronous version of [`try_lock`](Locker::try_lock). It never blocks, so you can also call it from async
    /// code.
    ///
    /// # Errors
    ///
    /// - [`Busy`](lock_core::ErrorKind::Busy): the key is held.
    /// - [`InvalidInput`](lock_core::ErrorKind::InvalidInput): `key` is empty or too long (see [`Key`]).
    /// - [`Closed`](lock_core::ErrorKind::Closed): [`close`](Locker::close) was called.
    pub fn try_lock_now(&self, key: &str) -> Result<LockGuard> {
        self.backend().try_now(Key::new(key)?, Mode::Exclusive)?.ok_or_else(|| already_held(key))
    }

    /// The synchronous version of [`lock`](Locker::lock). It blocks the thread until the key is free.
    ///
    /// Do not call this from async code. A blocked thread cannot run other tasks, which may include the task that holds
    /// the key.
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_now`](Self::try_lock_now), except for `Busy`.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::thread;
    /// use lock_local::LocalLocker;
    ///
    /// let locks = LocalLocker::new();
    /// let guard = locks.blocking_lock("orders/42")?;
    /// thread::scope(|scope| {
    ///     scope.spawn(|| locks.blocking_lock("orders/42").map(drop));
    ///     drop(guard); // Now the other thread gets the lock.
    /// });
    /// # Ok::<(), lock_local::Error>(())
    /// ```
    pub fn blocking_lock(&self, key: &str) -> Result<LockGuard> {
        block_on(self.lock(key), None).expect("without a timeout the wait ends with a result")
    }

    /// The synchronous version of [`lock_timeout`](Locker::lock_timeout). It blocks the thread for at most `timeout`.
    /// Like [`blocking_lock`](Self::blocking_lock), this must not be called from async code.
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_now`](Self::try_lock_now).
    pub fn blocking_lock_timeout(&self, key: &str, timeout: Duration) -> Result<LockGuard> {
        block_on(self.lock(key), Some(timeout)).unwrap_or_else(|| Err(timed_out(key, timeout)))
    }

    /// The synchronous version of [`try_lock_shared`](Locker::try_lock_shared). It never blocks, so you can also call
    /// it from async code.
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_now`](Self::try_lock_now).
    pub fn try_lock_shared_now(&self, key: &str) -> Result<LockGuard> {
        self.backend().try_now(Key::new(key)?, Mode::Shared)?.ok_or_else(|| already_held(key))
    }

    /// The synchronous version of [`lock_shared`](Locker::lock_shared). It blocks the thread while a writer holds the
    /// key or is ahead in the queue. Like [`blocking_lock`](Self::blocking_lock), this must not be called from async
    /// code.
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_now`](Self::try_lock_now), except for `Busy`.
    pub fn blocking_lock_shared(&self, key: &str) -> Result<LockGuard> {
        block_on(self.lock_shared(key), None).expect("without a timeout the wait ends with a result")
    }

    /// Like [`blocking_lock_timeout`](Self::blocking_lock_timeout), but for a [shared lock](Locker::lock_shared).
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_now`](Self::try_lock_now).
    pub fn blocking_lock_shared_timeout(&self, key: &str, timeout: Duration) -> Result<LockGuard> {
        block_on(self.lock_shared(key), Some(timeout)).unwrap_or_else(|| Err(timed_out(key, timeout)))
    }

    /// Returns the number of keys that are held or waited for. The count is approximate while other threads are
    /// acquiring or releasing locks.
    #[must_use]
    pub fn keys_in_use(&self) -> usize {
        self.backend().keys_in_use()
    }
}

lock_core::deref_to_locker!(LocalLocker, LocalBackend, new);
