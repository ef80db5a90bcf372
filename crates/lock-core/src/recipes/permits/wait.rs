//! Waiting for a permit. The callers of one locker queue locally, and one task acquires permits for all of them.

use std::time::Duration;

use tokio::time::{self, Instant};

use crate::{
    backend::{
        permit_queue::Semaphore,
        traits::{WaitingBackend, warn_of_missed_takeover},
    },
    capabilities::Waiting,
    error::{Error, ErrorKind, Result, locker_closed},
    key::Key,
    util::{runtime::background_runtime, wait_list::Contender},
};

use super::{
    Permit, Permits, can_skip_queue,
    per_key::{self, FindError},
    queued::{self, Tickets},
};

impl<B: WaitingBackend> Permits<B> {
    /// Acquires a permit, waiting until one is free.
    ///
    /// The tasks of one locker are served in order of arrival. [`Permits`] describes the order between lockers.
    ///
    /// Don't call this while you hold another permit of the same semaphore. If enough tasks do that, they hold all
    /// permits and wait for each other forever.
    ///
    /// # Errors
    ///
    /// Same as [`try_acquire`](Self::try_acquire). The wait also fails if the servers of all permits stop responding.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future leaves the queue, and any permit that the servers still grant is released in
    /// the background.
    pub async fn acquire(&self) -> Result<Permit> {
        let acquired = self.wait(None).await?;
        Ok(acquired.expect("a wait without a timeout ends with a permit or an error"))
    }

    /// Acquires a permit, waiting for at most `timeout`. Returns `Ok(None)` if no permit became free in time.
    ///
    /// A timeout is not an error, so `?` does not catch it, and you must check the `Option`. As with
    /// [`Locker::try_lock_for`](crate::Locker::try_lock_for), the first attempt always runs to completion, so `None`
    /// never means that the servers are unreachable.
    ///
    /// # Errors
    ///
    /// Same as [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire`](Self::acquire).
    pub async fn try_acquire_for(&self, timeout: Duration) -> Result<Option<Permit>> {
        self.wait(Some(timeout)).await
    }

    async fn wait(&self, timeout: Option<Duration>) -> Result<Option<Permit>> {
        if self.locks.capabilities().waiting == Waiting::Never {
            let message = "this backend cannot wait for a permit; use `try_acquire`, or wrap the locker with \
                 `retrying`";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        let semaphore = self.semaphore()?;
        let start = Instant::now();
        let waiters = self.locks.permit_waiters();
        // Callers that specify another count wait for other permits.
        let list_key = Key::new(&format!("{}#{}", self.name, self.count))?;
        let first = waiters.come_first(&list_key);
        let mut failure = None;
        if first.is_some() || timeout.is_some() {
            // A timeout of zero is the same as `try_acquire`, which retries if another caller takes its permit.
            let deadline: Option<Instant> =
                timeout.filter(|timeout| !timeout.is_zero()).and_then(|timeout| start.checked_add(timeout));
            match self.find(&semaphore, deadline).await {
                Ok(Some(guard)) => return Ok(Some(Permit::new(guard))),
                Ok(None) => {}
                // Another permit may come from the servers that respond.
                Err(FindError { error, is_partial: true }) => failure = Some(error),
                Err(FindError { error, .. }) => return Err(error),
            }
        }
        let first_attempt = first.map(|first| (first, ()));
        let runtime = background_runtime()?;
        let contend = |contender: Contender, first_attempt: Option<()>| {
            contend(self.clone(), semaphore.clone(), contender, first_attempt.is_some())
        };
        // Boxed because waiting is rare, and would otherwise enlarge the future of every acquire.
        let wait = Box::pin(waiters.wait(&list_key, &runtime, first_attempt, contend));
        let remaining = timeout.map(|timeout| timeout.saturating_sub(start.elapsed()));
        let result = match remaining {
            None => Some(wait.await),
            // With no time left to wait, joining the queue would only have to be undone.
            Some(Duration::ZERO) => None,
            Some(remaining) => time::timeout(remaining, wait).await.ok(),
        };
        match result {
            Some(result) => Ok(Some(Permit::new(result?))),
            None => {
                for key in self.attempted_keys(&semaphore) {
                    warn_of_missed_takeover(self.locks.backend(), &key);
                }
                failure.map_or(Ok(None), Err)
            }
        }
    }
}

/// Acquires permits for the callers of `contender` until none is left. `are_held` is whether the first caller has just
/// found all permits held.
async fn contend<B: WaitingBackend>(
    permits: Permits<B>,
    semaphore: Semaphore,
    contender: Contender,
    are_held: bool,
) {
    let backend = permits.locks.backend();
    if let Some(queue) = backend.permit_queue() {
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
    let mut is_closed = permits.locks.watch_close();
    let result = tokio::select! {
        biased;
        _ = is_closed.wait_for(|is_closed| *is_closed) => Err(locker_closed().with_key(semaphore.name())),
        result = per_key::serve(backend, &semaphore, &contender, are_held) => result,
    };
    if let Err(error) = result {
        contender.fail(&error);
    }
}
