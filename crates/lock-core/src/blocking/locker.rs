//! The locker for synchronous code.

use std::{fmt, panic, sync::Arc, thread, time::Duration};

use crate::{
    any::AnyLocker,
    backend::traits::WaitingBackend,
    blocking::{BlockingGuard, block_in_drop, block_on, runtime_to_wait_for},
    capabilities::Capabilities,
    error::{Error, ErrorKind, OptionalExt, Result},
    holder::listing::LockHolder,
    locker::Locker,
};

/// A locker for synchronous code, such as a command-line tool, diesel or rayon.
///
/// Create one with [`connect`](Self::connect), or call [`blocking`](Locker::blocking) on a locker that you already
/// have. You don't need a tokio runtime: requests and renewals run on this crate's background thread. A
/// `BlockingLocker` is cheap to clone, and you can share it between threads.
///
/// Listing and breaking locks requires the async API.
///
/// # Examples
///
/// ```no_run
/// use lock_core::{BlockingLocker, Options};
/// # struct SetnxLocker;
/// # impl SetnxLocker {
/// #     async fn connect(_: &str, _: Options) -> lock_core::Result<lock_core::AnyLocker> { unreachable!() }
/// # }
///
/// fn main() -> anyhow::Result<()> {
///     // `SetnxLocker` is from `lock-setnx`. There is no `.await` here.
///     let locks = BlockingLocker::connect(SetnxLocker::connect("redis://127.0.0.1", Options::default()))?;
///     locks.with_lock("reports/daily", |guard| {
///         std::fs::write("report.txt", format!("written with token {}", guard.fencing_token()))?;
///         Ok(())
///     })
/// }
/// ```
///
/// # Calls from async code
///
/// The methods work on any thread, including inside `spawn_blocking` and inside a tokio task. In a task they block the
/// worker thread, so prefer the async API there. As with `std::sync::Mutex`, you will deadlock if you wait for a key
/// while the task that holds it, or is ahead of you in the queue, needs your thread to make progress.
///
/// The one exception is the background thread itself, which can run an [`Observer`](crate::observe::Observer). A call
/// on that thread fails with [`Unsupported`](ErrorKind::Unsupported), because it would wait for itself.
///
/// # Deadlocks with rayon
///
/// Locks are not reentrant, so a thread that locks a key which it already holds waits for itself forever. With rayon,
/// this can happen even if your code never locks a key twice. While a rayon thread waits in `par_iter` or `join`, it
/// runs other jobs, and one of them may lock the same key.
///
/// You can acquire a lock inside a rayon job, but don't start more parallel work until you have released it. Use a
/// sequential iterator there, or acquire the lock once, outside the parallel loop.
///
/// # Forking
///
/// Lockers and guards don't survive a `fork`, because the child process doesn't inherit the background thread. If your
/// application daemonizes or forks workers, fork first, and then create the locker in the child. Starting a program
/// with `std::process::Command` is not affected.
///
/// If a child does inherit a locker or a guard, pass it to [`std::mem::forget`] instead of using or dropping it:
///
/// - An inherited locker cannot reach its server. With Redis, for example, calls fail with
///   [`Unavailable`](ErrorKind::Unavailable) even though the server is healthy, and dropping the locker can block for 5
///   seconds.
/// - The child doesn't renew an inherited lock, so the lease expires after the parent exits.
/// - With `lock-file`, dropping an inherited guard **releases the parent's lock**, and the parent is not notified.
#[derive(Clone)]
#[doc(alias("sync", "synchronous", "SyncLocker"))]
pub struct BlockingLocker {
    shared: Arc<Shared>,
}

struct Shared {
    locker: AnyLocker,
    close_on_drop: bool,
}

impl<B: WaitingBackend> Locker<B> {
    /// Returns a view of this locker for synchronous code, for example to use inside `spawn_blocking` or rayon.
    ///
    /// The view shares this locker's connections. Dropping it does not close the locker. If your application has no
    /// tokio runtime, use [`BlockingLocker::connect`] instead.
    #[must_use]
    #[doc(alias("sync", "blocking_lock"))]
    pub fn blocking(&self) -> BlockingLocker {
        BlockingLocker::new(AnyLocker::new(self.clone()), false)
    }
}

impl BlockingLocker {
    fn new(locker: AnyLocker, close_on_drop: bool) -> Self {
        Self { shared: Arc::new(Shared { locker, close_on_drop }) }
    }

    /// Creates a locker without a tokio runtime. Pass the future that a backend's `connect` function returns.
    ///
    /// Dropping the last clone [closes](Locker::close) the locker, so that a wait that timed out leaves nothing in the
    /// server's queue when your process exits. That blocks for up to 5 seconds if the server is unresponsive. Locks
    /// whose guards are still alive stay held.
    ///
    /// # Errors
    ///
    /// The error that `connecting` returns, or [`Unavailable`](ErrorKind::Unavailable) if the operating system cannot
    /// start a thread.
    pub fn connect<L: Into<AnyLocker>>(connecting: impl Future<Output = Result<L>> + Send) -> Result<Self> {
        let runtime = runtime_to_wait_for()?;
        // Unlike a task, a scoped thread lets the future borrow its URL. `block_on` cannot panic on a new thread.
        let connect = || runtime.block_on(connecting).map(L::into);
        let locker = thread::scope(|scope| {
            let builder = thread::Builder::new().name("lock-connect".to_owned());
            let thread = builder.spawn_scoped(scope, connect).map_err(|error| {
                let message = "cannot start a thread to connect the locker";
                Error::new(ErrorKind::Unavailable, message).with_source(error).without_effect()
            })?;
            thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
        })?;
        Ok(Self::new(locker, true))
    }

    /// Acquires the lock on `key`, runs `work` on the current thread, and releases the lock, even if `work` fails or
    /// panics.
    ///
    /// Unlike [`Locker::with_lock`], this method cannot cancel `work` if the lock is lost. Check
    /// [`is_held`](BlockingGuard::is_held) between the steps of a long job, and use the fencing token.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::with_lock`], which also explains what to do about "type annotations needed".
    pub fn with_lock<T, E: From<Error>>(
        &self,
        key: impl AsRef<str>,
        work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        self.lock(key)?.run_and_release(work)
    }

    /// Runs `work` like [`with_lock`](Self::with_lock) if `key` is free. If it is held, returns `Ok(None)` and doesn't
    /// run `work`.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::try_with_lock`].
    pub fn try_with_lock<T, E: From<Error>>(
        &self,
        key: impl AsRef<str>,
        work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        self.try_lock(key).optional()?.map(|guard| guard.run_and_release(work)).transpose()
    }

    /// Acquires the lock on `key`, blocking until the key is free.
    ///
    /// Locks are not reentrant. If the current thread already holds `key`, this method never returns. Inside
    /// [`with_lock`](Self::with_lock), it [fails instead](Locker::with_lock).
    ///
    /// # Errors
    ///
    /// The same as [`Locker::lock`].
    pub fn lock(&self, key: impl AsRef<str>) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.lock(&key).await }).map(BlockingGuard::new)
    }

    /// Acquires the lock on `key`, and returns an error if it is still held after `timeout`.
    ///
    /// # Errors
    ///
    /// [`Busy`](ErrorKind::Busy) on timeout, and the other errors of [`Locker::lock_timeout`].
    pub fn lock_timeout(&self, key: impl AsRef<str>, timeout: Duration) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.lock_timeout(key, timeout).await }).map(BlockingGuard::new)
    }

    /// Takes over a lock that was [detached](BlockingGuard::detach) with `ticket`.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::resume`].
    pub fn resume(&self, key: impl AsRef<str>, ticket: impl AsRef<str>) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        let ticket = ticket.as_ref().to_owned();
        block_on(async move { locker.resume(key, ticket).await }).map(BlockingGuard::new)
    }

    /// Acquires the lock on `key` if it is free.
    ///
    /// This can block in the same cases as [`Locker::try_lock`] waits.
    ///
    /// # Errors
    ///
    /// [`Busy`](ErrorKind::Busy) if the key is held, and the other errors of [`Locker::try_lock`].
    pub fn try_lock(&self, key: impl AsRef<str>) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.try_lock(&key).await }).map(BlockingGuard::new)
    }

    /// Like [`with_lock`](Self::with_lock), but with a [shared lock](Locker::lock_shared).
    ///
    /// # Errors
    ///
    /// The same as [`Locker::with_lock_shared`].
    pub fn with_lock_shared<T, E: From<Error>>(
        &self,
        key: impl AsRef<str>,
        work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        self.lock_shared(key)?.run_and_release(work)
    }

    /// Acquires a [shared lock](Locker::lock_shared) on `key`, blocking while a writer holds the key or is waiting for
    /// it.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::lock_shared`].
    pub fn lock_shared(&self, key: impl AsRef<str>) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.lock_shared(key).await }).map(BlockingGuard::new)
    }

    /// Acquires a [shared lock](Locker::lock_shared) on `key`, and returns an error if that takes longer than
    /// `timeout`.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::lock_shared_timeout`].
    pub fn lock_shared_timeout(&self, key: impl AsRef<str>, timeout: Duration) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.lock_shared_timeout(key, timeout).await }).map(BlockingGuard::new)
    }

    /// Acquires a [shared lock](Locker::lock_shared) on `key` without waiting.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::try_lock_shared`].
    pub fn try_lock_shared(&self, key: impl AsRef<str>) -> Result<BlockingGuard> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.try_lock_shared(key).await }).map(BlockingGuard::new)
    }

    /// Returns who holds `key`, or `None` if the key is free. The result can be out of date immediately.
    ///
    /// # Errors
    ///
    /// The same as [`Locker::holder`].
    pub fn holder(&self, key: impl AsRef<str>) -> Result<Option<LockHolder>> {
        let (locker, key) = self.for_task(key.as_ref());
        block_on(async move { locker.holder(&key).await })
    }

    /// Returns what the backend supports and guarantees.
    #[must_use]
    pub fn capabilities(&self) -> Capabilities {
        self.locker().capabilities()
    }

    /// [Closes](Locker::close) the locker, including the async locker that it is a view of. Use this at shutdown to
    /// stop threads that are waiting, for example in [`lead`](Self::lead). It blocks for at most 5 seconds.
    pub fn close(&self) {
        self.shared.close();
    }

    pub(super) fn locker(&self) -> &AnyLocker {
        &self.shared.locker
    }

    pub(super) fn for_task(&self, key: &str) -> (AnyLocker, String) {
        (self.shared.locker.clone(), key.to_owned())
    }
}

impl Shared {
    fn close(&self) {
        let locker = self.locker.clone();
        block_in_drop(async move { locker.close().await });
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if self.close_on_drop {
            self.close();
        }
    }
}

impl fmt::Debug for BlockingLocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let capabilities = self.shared.locker.capabilities();
        f.debug_struct("BlockingLocker").field("capabilities", &capabilities).finish_non_exhaustive()
    }
}
