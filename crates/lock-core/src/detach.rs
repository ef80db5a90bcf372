//! Passing a lock to another process: [`LockGuard::detach`] and [`Locker::resume`].

use std::time::Duration;

use crate::{
    backend::traits::Backend,
    claim::{Mode, OwnerId},
    error::{Effect, Error, ErrorKind, Result},
    guard::LockGuard,
    key::Key,
    locker::Locker,
    options::Options,
};

impl LockGuard {
    /// Gives up this guard, but keeps its key locked for `valid_for`, even if this process exits. Until the lock
    /// expires, any process that knows `ticket` can [`resume`](Locker::resume) it.
    ///
    /// Choose a unique string as the `ticket`, such as the UUID of a job, and send it to the other process after this
    /// call has returned. Whitespace around it is ignored. A resumed lock can be detached again, with the same ticket
    /// or a new one.
    ///
    /// Nothing renews a detached lock, and nothing notifies you when it expires. It keeps its fencing token. The time
    /// that it spends detached doesn't count toward the [maximum hold time](Options::with_max_hold).
    ///
    /// # Which guards can be detached
    ///
    /// The guards of `with_lock`, `try_with_lock`, `lead`, `lock_all` and `acquire_many` can't be detached.
    ///
    /// To detach a permit, call [`into_guard`](crate::Permit::into_guard) first, and send the guard's `key()` to the
    /// worker. The same works for a scheduled job, but the worker can't record the run as done, so a later `once` runs
    /// the job again.
    ///
    /// # Errors
    ///
    /// - [`Lost`](ErrorKind::Lost): the lock was lost before it could be detached.
    /// - [`Unavailable`](ErrorKind::Unavailable): the server did not respond, despite retries for up to one TTL. The
    ///   lock will be either released or detached, possibly by a request that is still in flight.
    /// - [`Unsupported`](ErrorKind::Unsupported): the lock is shared, or the locker lacks
    ///   [`Capabilities::detach`](crate::inspect::Capabilities::detach). The lock is released.
    /// - [`InvalidInput`](ErrorKind::InvalidInput): `ticket` is empty, or `valid_for` is not between 1 second and 24
    ///   hours. The lock is released.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the lock is either detached or released.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use lock_core::{AnyLocker, Result};
    ///
    /// async fn in_the_request(locks: &AnyLocker, job_id: &str) -> Result<()> {
    ///     locks.lock("exports/42").await?.detach(job_id, Duration::from_secs(900)).await
    /// }
    ///
    /// async fn in_the_worker(locks: &AnyLocker, job_id: &str) -> Result<()> {
    ///     locks.resume("exports/42", job_id).await?.run_and_release(async |_guard| export().await).await
    /// }
    /// # async fn export() -> Result<()> { Ok(()) }
    /// ```
    #[doc(alias("transfer", "hand_over", "serialize"))]
    pub async fn detach(self, ticket: impl AsRef<str>, valid_for: Duration) -> Result<()> {
        let result = match owner_of(self.key(), ticket.as_ref()) {
            Ok(owner) if (Duration::from_secs(1)..=Options::MAX_TTL).contains(&valid_for) => {
                self.hold().detach(owner, valid_for).await
            }
            Ok(_) => {
                Err(invalid(format!("cannot detach a lock for {valid_for:?}; use 1 second to 24 hours")))
            }
            Err(error) => Err(error),
        };
        let result = result.map_err(|error| error.with_key(self.key()));
        if result.as_ref().is_err_and(|error| error.effect() == Effect::None && !error.is_transient()) {
            // The error may end the process before a release in the background is sent.
            let _ = self.release().await;
        }
        // Otherwise the guard is dropped. Its cleanup can't affect the new owner, and stops its own delayed requests.
        result
    }
}

impl<B: Backend> Locker<B> {
    /// Takes over a lock that was [detached](LockGuard::detach) with `ticket`. This never waits for another holder.
    ///
    /// At most one call succeeds for each `detach`, and success means that the key was never free in between. Both
    /// guarantees require that the server has lost no writes. The result is an ordinary guard, with this locker's TTL
    /// and a larger fencing token. Dropping it releases the lock.
    ///
    /// Each `resume` resets the lock's age, so `lockctl ls --older` doesn't find a pipeline that has many short steps.
    ///
    /// # Errors
    ///
    /// - [`Busy`](ErrorKind::Busy): another caller has resumed the lock with this ticket and still holds it, or a
    ///   fenced PostgreSQL transaction is still open. Try again later.
    /// - [`Lost`](ErrorKind::Lost): the lock has expired, was released or broken, or never had this ticket. **This
    ///   doesn't mean that the work is done**, because an earlier worker may have crashed.
    /// - [`Unavailable`](ErrorKind::Unavailable): the server did not respond, which can take up to one TTL to report.
    ///   The locker then tries to leave the lock detached, as it does after a cancellation.
    /// - [`Unsupported`](ErrorKind::Unsupported): the locker lacks
    ///   [`Capabilities::detach`](crate::inspect::Capabilities::detach).
    /// - [`InvalidInput`](ErrorKind::InvalidInput): `ticket` is empty, or `key` is not a valid [`Key`].
    /// - [`Closed`](ErrorKind::Closed): [`close`](Self::close) was called. The lock stays detached.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the lock stays detached, with the same ticket and expiry. If the request may have
    /// reached the server, the locker detaches the lock again in the background, which increases its fencing token.
    /// That has to succeed within one TTL of the start of this call, or the lock expires. [`close`](Self::close)
    /// waits for it, but returning from `main` only waits two seconds.
    #[doc(alias("restore_lock", "attach"))]
    pub async fn resume(&self, key: impl AsRef<str>, ticket: impl AsRef<str>) -> Result<LockGuard> {
        let key = Key::new(key.as_ref())?;
        let owner = owner_of(&key, ticket.as_ref())?;
        let call = self.observe(key.as_str(), Mode::Exclusive);
        let guard = call
            .end(self.backend().resume(key.clone(), owner).await)
            .map_err(|error| error.with_key(&key))?;
        Ok(guard.with_locker(self.id()))
    }
}

fn owner_of(key: &Key, ticket: &str) -> Result<OwnerId> {
    if ticket.trim().is_empty() {
        return Err(invalid(
            "the ticket is empty; use a unique string, such as the ID of the job".to_owned(),
        )
        .with_key(key));
    }
    Ok(OwnerId::detached(key, ticket))
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}
