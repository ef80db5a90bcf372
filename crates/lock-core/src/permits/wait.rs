//! Waiting for a permit. The callers of one locker queue locally, and one task acquires permits for all of them.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;

use crate::{
    backend::{
        permit_queue::Semaphore,
        traits::{WaitingBackend, warn_of_missed_takeover},
    },
    capabilities::Waiting,
    claim::Mode,
    error::{Error, ErrorKind, Result, locker_closed},
    guard::LockGuard,
    key::Key,
    locker::Locker,
    nesting,
    permits::{
        Permits, can_skip_queue, per_key,
        permit::Permit,
        queue_for,
        queued::{self, Tickets},
    },
    runtime::background::background_runtime,
    util::mutex::Mutex,
    wait::{
        list::{Contender, First},
        permit_search::FindError,
    },
};

impl<B: WaitingBackend> Permits<B> {
    /// Acquires a permit, waiting until one is free.
    ///
    /// The tasks of one locker are served in order of arrival. [`Permits`] describes the order between lockers.
    ///
    /// Don't call this while you hold another permit of the same semaphore. If enough tasks do that, they hold all
    /// permits and wait for each other forever. Use [`acquire_many`](Self::acquire_many) instead.
    ///
    /// # Errors
    ///
    /// Those of [`try_acquire`](Self::try_acquire) except `Busy`, but failed requests are first retried, as in
    /// [`Locker::lock`](crate::Locker::lock). The call also fails with [`InvalidInput`](ErrorKind::InvalidInput) if it
    /// is [nested](crate::Locker::with_lock) in scopes that hold all permits.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future leaves the queue, and any permit that the servers still grant is released in
    /// the background.
    pub async fn acquire(&self) -> Result<Permit> {
        self.check_not_nested(1)?;
        let guard = self.observe().end(self.wait_for_one().await)?;
        Ok(Permit::new(guard, self.locks.id()))
    }

    /// Like [`acquire`](Self::acquire), but isn't reported to observers.
    pub(super) async fn wait_for_one(&self) -> Result<LockGuard> {
        let list_key = self.prepare_to_wait()?.wait_key();
        let call = Call::new(self, &list_key);
        let is_first = call.first.lock().is_some();
        let mut found = if is_first { call.search(None).await } else { Ok(None) };
        let policy = self.locks.backend().retry_policy();
        let mut retries = policy.retries();
        loop {
            let error = match found {
                Ok(Some(guard)) => return Ok(guard),
                Ok(None) => {
                    let joined = Instant::now();
                    match call.queue().await {
                        // The contender gave up because of failures from before this caller joined.
                        Err(error) if error.is_transient() && joined.elapsed() < policy.ttl() => error,
                        result => return result,
                    }
                }
                Err(error) => error,
            };
            // Boxed to keep the futures of waiting callers small.
            Box::pin(retries.pause(error)).await?;
            found = call.search(None).await;
        }
    }

    /// Acquires a permit, and returns an error if none becomes free within `timeout`.
    ///
    /// As with [`Locker::lock_timeout`](crate::Locker::lock_timeout), the first attempt always runs to completion, and
    /// transient errors are retried until `timeout`.
    ///
    /// # Errors
    ///
    /// - [`Busy`](ErrorKind::Busy): the servers reported that no permit is free, and none was acquired in time.
    /// - Any error of [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire`](Self::acquire).
    pub async fn acquire_timeout(&self, timeout: Duration) -> Result<Permit> {
        if !timeout.is_zero() {
            self.check_not_nested(1)?;
        }
        if let Some(guard) = self.observe().end(self.wait_for_one_within(timeout).await)? {
            return Ok(Permit::new(guard, self.locks.id()));
        }
        let state = if self.count().current == 0 { "paused" } else { "full" };
        let message =
            format!("timed out after {timeout:?} waiting for a permit of a semaphore that is {state}");
        Err(Error::busy(message, self.name()))
    }

    async fn wait_for_one_within(&self, timeout: Duration) -> Result<Option<LockGuard>> {
        let list_key = self.prepare_to_wait()?.wait_key();
        let call = Call::new(self, &list_key);
        // A timeout of zero is the same as `try_acquire`, which retries if another caller takes its permit.
        let deadline: Option<Instant> = Instant::now().checked_add(timeout).filter(|_| !timeout.is_zero());
        let backend = self.locks.backend();
        let wait =
            backend.retry_policy().attempt_then_wait(timeout, || call.search(deadline), || call.queue());
        if let Some(guard) = wait.await? {
            return Ok(Some(guard));
        }
        for key in self.attempted_keys(&self.semaphore()?) {
            warn_of_missed_takeover(backend, &key);
        }
        call.partial_failure.lock().take().map_or(Ok(None), Err)
    }

    /// Fails if the scopes around the caller hold so many permits that `n` more can never be free.
    pub(super) fn check_not_nested(&self, n: usize) -> Result<()> {
        let count = self.count().current;
        let is_ours =
            |key: &Key| key.permit().is_some_and(|(name, index)| name == self.name() && index < count);
        let holds = nesting::held_around(self.locks.id(), is_ours);
        // One permit can have several scopes.
        let held = holds.iter().map(|hold| hold.key()).collect::<BTreeSet<&Key>>().len();
        if n <= count - held || n > count {
            return Ok(());
        }
        let message = "cannot wait for permits that the scope around this call holds; semaphores are not reentrant, \
                       so acquire all permits in one call to `acquire_many`";
        self.locks.reject_nested(self.name(), Mode::Exclusive, message)
    }

    /// Returns the semaphore, if the backend can wait for it.
    pub(super) fn prepare_to_wait(&self) -> Result<Semaphore> {
        if self.locks.capabilities().waiting == Waiting::Never {
            let message = "this backend cannot wait for a permit; use `try_acquire`, or wrap the locker with \
                 `retrying`";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        self.semaphore()
    }
}

/// One call that may wait. It searches, joins the wait list, and starts over after a failure.
struct Call<'a, B> {
    permits: &'a Permits<B>,
    /// The key of the wait list for the count with which the call started.
    list_key: &'a Key,
    /// The right to join the wait list at the front.
    first: Mutex<Option<First<'a>>>,
    /// The error of the last search, if it failed for only some of the permits.
    partial_failure: Mutex<Option<Error>>,
}

impl<'a, B: WaitingBackend> Call<'a, B> {
    fn new(permits: &'a Permits<B>, list_key: &'a Key) -> Self {
        let first = Mutex::new(permits.locks.permit_waiters().come_first(list_key));
        Self { permits, list_key, first, partial_failure: Mutex::default() }
    }

    async fn search(&self, deadline: Option<Instant>) -> Result<Option<LockGuard>> {
        let semaphore = self.permits.semaphore()?;
        *self.partial_failure.lock() = match self.permits.find(&semaphore, deadline).await {
            Ok(Some(guard)) => return Ok(Some(guard)),
            Ok(None) => None,
            // Another permit may come from the servers that respond.
            Err(FindError { error, is_partial: true }) => Some(error),
            Err(FindError { error, .. }) => return Err(error),
        };
        Ok(None)
    }

    async fn queue(&self) -> Result<LockGuard> {
        let runtime = background_runtime()?;
        let first_attempt = self.first.lock().take().map(|first| (first, ()));
        let Permits { locks, shared } = self.permits;
        let contend =
            |contender, first_attempt: Option<()>| contend(locks.clone(), contender, first_attempt.is_some());
        locks
            .permit_waiters()
            .wait_in(Some(&shared.waiters), self.list_key, &runtime, first_attempt, contend)
            .await
    }
}

/// Acquires permits for the callers of `contender` until none is left. `are_held` is whether the first caller has just
/// found all permits held.
pub(super) async fn contend<B: WaitingBackend>(locks: Locker<B>, contender: Contender, are_held: bool) {
    let (backend, semaphore) = (locks.backend(), Semaphore::of_wait_key(contender.key()));
    if let Some(queue) = queue_for(backend, &semaphore) {
        let waiter = queue.waiter(&semaphore);
        let mut tickets = Tickets::default();
        match queued::serve(backend, &*waiter, &semaphore, &contender, &mut tickets).await {
            Ok(()) => return,
            Err(error) if can_skip_queue(&semaphore, &error) => {}
            Err(error) => {
                contender.fail(&error.with_key(semaphore.name()));
                return tickets.leave(&*waiter).await;
            }
        }
    }
    let mut is_closed = locks.watch_close();
    let result = tokio::select! {
        biased;
        _ = is_closed.wait_for(|is_closed| *is_closed) => Err(locker_closed().with_key(semaphore.name())),
        result = per_key::serve(backend, &semaphore, &contender, are_held) => result,
    };
    if let Err(error) = result {
        contender.fail(&error);
    }
}
