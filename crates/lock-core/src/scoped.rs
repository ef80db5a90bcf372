//! Scoped locking: run some work while holding a lock, and release the lock however the work finishes.

use std::{
    future,
    pin::{Pin, pin},
    slice,
};

use crate::{
    backend::traits::{Backend, WaitingBackend},
    error::{Error, OptionalExt, Result},
    guard::LockGuard,
    locker::Locker,
    nesting::Scope,
    recipes::outcome::{Outcome, check_held, poll_work},
};

impl<B: WaitingBackend> Locker<B> {
    /// Acquires the lock on `key`, runs `work`, and releases the lock.
    ///
    /// This is the recommended way to use a lock. The lock is released before this method returns, even if `work` fails
    /// or panics, so your process can exit right afterward without leaving the key locked. If the lock is lost, `work`
    /// is cancelled at its next `.await`.
    ///
    /// Like [`lock`](Self::lock), this method waits for as long as the key is held. To limit the wait, call
    /// [`lock_timeout`](Self::lock_timeout) and then [`LockGuard::run_and_release`]. To skip the work if the key is
    /// held, use [`try_with_lock`](Self::try_with_lock).
    ///
    /// # Examples
    ///
    /// `work` is an async closure. It can borrow local variables, and it receives the guard, which has the fencing
    /// token:
    ///
    /// ```
    /// use lock_core::{AnyLocker, FencingToken};
    ///
    /// async fn pay(locks: &AnyLocker, order: u64) -> anyhow::Result<()> {
    ///     locks
    ///         .with_lock(format!("orders/{order}"), async |guard| {
    ///             charge_customer(order, guard.fencing_token()).await?;
    ///             Ok(())
    ///         })
    ///         .await
    /// }
    /// # async fn charge_customer(_: u64, _: FencingToken) -> std::io::Result<()> { Ok(()) }
    /// ```
    ///
    /// Write `async |guard| { .. }` and not `|guard| async { .. }`, even if you don't use the guard. The compiler
    /// rejects the second form with "implementation of `AsyncFnOnce` is not general enough".
    ///
    /// # The error type
    ///
    /// Lock errors are converted into the error type of `work`, so that type must implement `From<Error>`.
    /// `anyhow::Error`, `std::io::Error` and `Box<dyn std::error::Error + Send + Sync>` do. If your work is a single
    /// call with another error type, such as `sqlx::Error`, convert it with `?`: `async |_| anyhow::Ok(save().await?)`.
    ///
    /// If the closure ends in a plain `Ok(..)` and you also apply `?` to the result, nothing tells the compiler which
    /// error type you mean, and it reports "type annotations needed". End the closure with `anyhow::Ok(..)` or
    /// `Ok::<_, MyError>(..)` instead:
    ///
    /// ```
    /// # async fn example(locks: &lock_core::AnyLocker) -> anyhow::Result<()> {
    /// let total = locks
    ///     .with_lock("invoices", async |_| {
    ///         let total: u64 = std::fs::read_to_string("total.txt")?.parse()?;
    ///         anyhow::Ok(total)
    ///     })
    ///     .await?;
    /// println!("the total is {total}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Nested locks
    ///
    /// `work` can lock other keys. It must not lock `key` again, because locks are not reentrant and it would wait for
    /// itself forever. Such a call immediately fails with [`InvalidInput`](crate::ErrorKind::InvalidInput), even if it
    /// has a timeout. A call that doesn't wait, such as [`try_lock`](Self::try_lock), finds the key held as usual.
    ///
    /// The call isn't detected, and waits, if it comes from a task or thread that `work` has spawned, or uses a locker
    /// that was connected separately. The same applies if you hold a guard yourself without [`LockGuard::run`], because
    /// you may have moved it to another task. In that case, some backends, including Redis and PostgreSQL, log a hint
    /// at level `INFO` after two to three TTLs.
    ///
    /// If the outer lock is lost, `work` is cancelled, and any locks that it holds are released in the background. This
    /// method doesn't wait for those releases.
    ///
    /// # Errors
    ///
    /// - Any error of [`lock`](Self::lock). In that case `work` was not started.
    /// - The error that `work` returned. It takes precedence over a lost lock and over a failed release.
    /// - [`Lost`](crate::ErrorKind::Lost): the lock was lost before it was released. `work` may have run partly or
    ///   completely, and another client may have held the lock at the same time.
    ///
    /// If `work` succeeds while the lock is held and the server then doesn't confirm the release, you still get the
    /// result of `work`, because an error would invite you to repeat work that is already done. A warning is logged and
    /// the release is retried in the background. At the latest, the key is free when the lease expires.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work` and releases the lock in the background, like dropping a [`LockGuard`].
    #[doc(alias("scoped", "synchronized", "critical_section", "run_exclusive"))]
    pub async fn with_lock<T, E: From<Error>>(
        &self,
        key: impl AsRef<str>,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        let guard = self.lock(key.as_ref()).await?;
        guard.run_and_release(work).await
    }
}

impl<B: Backend> Locker<B> {
    /// Runs `work` like [`with_lock`](Self::with_lock) if `key` is free. If it is held, returns `Ok(None)` and doesn't
    /// run `work`.
    ///
    /// Like [`try_lock`](Self::try_lock), this method can wait in a few cases.
    ///
    /// This only prevents concurrent runs. A process that calls it after another has finished runs the work again. Use
    /// [`once`](Self::once) if that must not happen.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::AnyLocker;
    ///
    /// async fn refresh(locks: &AnyLocker) -> anyhow::Result<()> {
    ///     match locks.try_with_lock("cache", async |_| rebuild_cache().await).await? {
    ///         Some(entries) => println!("cached {entries} entries"),
    ///         None => println!("another process is rebuilding the cache"),
    ///     }
    ///     Ok(())
    /// }
    /// # async fn rebuild_cache() -> anyhow::Result<usize> { Ok(0) }
    /// ```
    ///
    /// # Errors
    ///
    /// Any error of [`try_lock`](Self::try_lock) except `Busy`, in which case `work` was not started. Once it has
    /// started, the errors are those of [`with_lock`](Self::with_lock).
    ///
    /// # Cancel safety
    ///
    /// The same as [`with_lock`](Self::with_lock).
    #[doc(alias("skip_if_locked", "run_if_free"))]
    pub async fn try_with_lock<T, E: From<Error>>(
        &self,
        key: impl AsRef<str>,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let Some(guard) = self.try_lock(key.as_ref()).await.optional()? else { return Ok(None) };
        guard.run_and_release(work).await.map(Some)
    }
}

impl LockGuard {
    /// Runs `work`, and cancels it at its next `.await` if the lock is lost. The lock is not released afterward; use
    /// [`run_and_release`](Self::run_and_release) for that.
    ///
    /// If `work` completes in the same poll in which the loss is noticed, the result is an error. Work that never
    /// awaits cannot be cancelled.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost): the lock was lost before `work` completed. Part of `work` may have
    /// been done.
    ///
    /// # Panics
    ///
    /// Panics inside a tokio runtime that was built without timers, like [`lost`](Self::lost).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work`. The lock stays held.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output> {
        let (mut lost, mut work) = (pin!(self.lost()), pin!(work));
        let output =
            future::poll_fn(|context| poll_work(&Scope::One(self), lost.as_mut(), work.as_mut(), context));
        check_held(slice::from_ref(self), output.await.map(Ok))
    }

    /// Runs `work` and then releases the lock, even if `work` fails or panics. Cancels `work` if the lock is lost.
    ///
    /// This is [`with_lock`](Locker::with_lock) for a lock that you have already acquired, for example with
    /// [`lock_timeout`](Locker::lock_timeout) or [`try_lock`](Locker::try_lock).
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use lock_core::AnyLocker;
    ///
    /// async fn migrate(locks: &AnyLocker) -> anyhow::Result<()> {
    ///     let guard = locks.lock_timeout("migrations", Duration::from_secs(30)).await?;
    ///     guard.run_and_release(async |_| run_migrations().await).await
    /// }
    /// # async fn run_migrations() -> anyhow::Result<()> { Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The error that `work` returned, or else [`Lost`](crate::ErrorKind::Lost) if the lock was lost before it was
    /// released. See [`with_lock`](Locker::with_lock) for details.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work` and releases the lock in the background.
    pub async fn run_and_release<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        let outcome = self.run_scoped(pin!(async { work(&self).await })).await;
        outcome.after_release(self.release().await)
    }

    /// Calls [`Outcome::of_async`] for this lock.
    #[inline]
    pub(crate) async fn run_scoped<T, E: From<Error>>(
        &self,
        work: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> Outcome<T, E> {
        Outcome::of_async(slice::from_ref(self), pin!(self.lost()), work).await
    }
}
