//! Acquiring several permits of one semaphore.
//!
//! Two callers that each held some permits and waited for more could deadlock. A caller therefore only does that while
//! it holds the semaphore's *gates*, which are two ordinary locks:
//!
//! - `NAME#drain` is the lock that `lockctl hold --drain` holds while it collects all permits.
//! - `NAME#collect` comes first. Callers queue here, so that a drain only has to wait for one of them.
//!
//! Losing a gate can't give a permit two holders.

use std::{mem, time::Duration};

use futures_util::{FutureExt, StreamExt, TryFutureExt, stream};
use tokio::task;

use crate::{
    backend::{
        permit_queue::Semaphore,
        traits::{Backend, WaitingBackend},
    },
    error::{Error, ErrorKind, OptionalExt, Result},
    guard::LockGuard,
    key::GATE_MARKS,
    permits::{Count, Permits, multi_permit::MultiPermit, queued::MAX_TICKETS},
    recipes::{
        collector::{Collected, Collector},
        multi_guard::MultiGuard,
    },
    wait::hold_time,
};

impl<B: WaitingBackend> Permits<B> {
    /// Acquires `n` permits, waiting until it has all of them.
    ///
    /// Only one such call collects permits at a time, so they can't deadlock each other. It holds each permit until it
    /// has all of them. That time doesn't count toward the [maximum hold time](crate::Options::with_max_hold). If one
    /// of them is lost meanwhile, or the [count is lowered](Self::set_count), the call starts over.
    ///
    /// Each call keeps the others waiting for about five round trips, even if there are free permits. Each permit costs
    /// its own requests, so keep `n` small.
    ///
    /// # What is not guaranteed
    ///
    /// [`acquire`](Self::acquire) can overtake an `acquire_many` that is queued behind another one. On backends that
    /// don't serve the waiters of a semaphore [in order](Permits#performance-and-fairness), a steady stream of
    /// `acquire` calls can starve it.
    ///
    /// You can deadlock if you call this while you hold a permit of the same semaphore.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::{AnyLocker, Result};
    ///
    /// async fn train(locks: &AnyLocker) -> Result<()> {
    ///     let gpus = locks.permits("gpus", 8).acquire_many(2).await?;
    ///     gpus.run_and_release(async |gpus| train_on(&gpus.slots()).await).await
    /// }
    /// # async fn train_on(_gpus: &[usize]) -> Result<()> { Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`InvalidInput`](ErrorKind::InvalidInput): `n` is 0 or exceeds the semaphore's count, even if the count was
    ///   lowered during the call. A paused semaphore makes the call wait instead. This error is also returned if the
    ///   call is [nested](crate::Locker::with_lock) in scopes that leave fewer than `n` permits.
    /// - Any error of [`acquire`](Self::acquire) or [`Locker::lock`](crate::Locker::lock). The permits that were
    ///   already acquired are released in the background.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future releases the permits that it has acquired, in the background.
    pub async fn acquire_many(&self, n: usize) -> Result<MultiPermit> {
        self.check_not_nested(n)?;
        self.observe().end(self.wait_for_many(n).await).map(MultiPermit::new)
    }

    /// Like [`acquire_many`](Self::acquire_many), but returns an error if that takes longer than `timeout`.
    ///
    /// The first attempt tries one permit after another, and always runs to completion. Transient errors are retried
    /// until `timeout`.
    ///
    /// # Errors
    ///
    /// - [`Busy`](ErrorKind::Busy): the servers reported that too few permits are free, and the call didn't get `n`
    ///   permits in time. Those that it had already acquired are released in the background.
    /// - Any error of [`acquire_many`](Self::acquire_many).
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire_many`](Self::acquire_many).
    pub async fn acquire_many_timeout(&self, n: usize, timeout: Duration) -> Result<MultiPermit> {
        if !timeout.is_zero() {
            self.check_not_nested(n)?;
        }
        let attempt = || async {
            let semaphore = self.prepare_to_wait()?;
            check_number(&semaphore, n)?;
            match self.try_each(n, || self.find(&semaphore, None).map_err(|failure| failure.error)).await {
                Ok(Collected::All(permits)) => Ok(Some(permits)),
                Err(error) if error.kind() != ErrorKind::Lost => Err(error),
                Ok(Collected::Only(_)) | Err(_) => Ok(None),
            }
        };
        let wait =
            self.locks.backend().retry_policy().attempt_then_wait(timeout, attempt, || self.wait_for_many(n));
        let call = self.observe();
        if let Some(permits) = call.end(wait.await)? {
            return Ok(MultiPermit::new(permits));
        }
        let message = format!("timed out after {timeout:?} waiting for {n} permits of a semaphore");
        Err(Error::busy(message, self.name()))
    }

    async fn wait_for_many(&self, n: usize) -> Result<MultiGuard> {
        loop {
            let semaphore = self.prepare_to_wait()?;
            check_number(&semaphore, n)?;
            if semaphore.count() == 0 && n > 1 {
                // Wait for the end of the pause without the gates, which other processes and drains need.
                let mut counts = self.shared.count.subscribe();
                tokio::select! {
                    permit = self.wait_for_one() => drop(permit?),
                    () = counts.wait_for(|count| (1..n).contains(&count.current)).map(drop) => {}
                }
                continue;
            }
            match self.collect_with_gates(n).await {
                Ok(Some(permits)) => return Ok(permits),
                Ok(None) => {}
                Err(error) if error.kind() == ErrorKind::Lost => {
                    tracing::debug!(%error, "starting over to acquire several permits");
                    // A backend that fails without waiting must not keep the caller's timeout from firing.
                    task::yield_now().await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns `None` if the count is lowered to less than `n`.
    async fn collect_with_gates(&self, n: usize) -> Result<Option<MultiGuard>> {
        if n == 1 {
            return self.collect(n).await.map(Some);
        }
        let gates = self.locks.unobserved().lock_all(self.gates()).await?;
        let mut counts = self.shared.count.subscribe();
        loop {
            let mut count = counts.borrow().current;
            if count < n {
                return Ok(None);
            }
            let is_lowered = |next: &Count| next.current < mem::replace(&mut count, next.current);
            let permits = tokio::select! {
                biased;
                // Some of the permits so far may be above the new count.
                () = counts.wait_for(is_lowered).map(drop) => continue,
                permits = gates.keep_during(self.collect(n)) => permits??,
            };
            release_gates(gates, &permits).await?;
            return Ok(Some(permits));
        }
    }

    async fn collect(&self, n: usize) -> Result<MultiGuard> {
        let mut held = Collector::new();
        // The requests join the queue together, so that each one doesn't wait behind the backlog again.
        let mut permits = stream::repeat_with(|| self.wait_for_one()).take(n).buffer_unordered(MAX_TICKETS);
        while let Some(permit) = held.keep_during(permits.next()).await? {
            held.push(permit?.with_locker(self.locks.id()));
        }
        held.finish()
    }
}

impl<B: Backend> Permits<B> {
    /// Acquires `n` permits without waiting.
    ///
    /// This calls [`try_acquire`](Self::try_acquire) for one permit after another, and can wait in the same cases. A
    /// call that fails holds some permits in the meantime. Concurrent attempts can therefore fail although
    /// enough permits are unused, and occasionally all of them do.
    ///
    /// # Errors
    ///
    /// - [`Busy`](ErrorKind::Busy): fewer than `n` permits are free. The others have been released.
    /// - [`InvalidInput`](ErrorKind::InvalidInput): `n` is 0 or exceeds the semaphore's count.
    /// - [`Lost`](ErrorKind::Lost): a permit or an internal lock was lost during the call.
    /// - Any error of [`try_acquire`](Self::try_acquire).
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire_many`](Self::acquire_many).
    pub async fn try_acquire_many(&self, n: usize) -> Result<MultiPermit> {
        let permits = self.observe().end(self.try_many(n).await)?.map(MultiPermit::new);
        permits.ok_or_else(|| Error::busy("the semaphore has too few free permits", self.name()))
    }

    async fn try_many(&self, n: usize) -> Result<Option<MultiGuard>> {
        check_number(&self.semaphore()?, n)?;
        let collect = || self.try_each(n, || self.try_one());
        // Start without the gates, so that concurrent calls all succeed if enough permits are free.
        match collect().await? {
            Collected::All(permits) => return Ok(Some(permits)),
            Collected::Only(0) => return Ok(None),
            Collected::Only(_) => {}
        }
        // Concurrent attempts may have split the free permits, and all failed. The gates let one of them try again.
        let Some(gates) = self.locks.unobserved().try_lock_all(self.gates()).await.optional()? else {
            return Ok(None);
        };
        let Collected::All(permits) = gates.keep_during(collect()).await?? else {
            let _ = gates.release().await;
            return Ok(None);
        };
        release_gates(gates, &permits).await?;
        Ok(Some(permits))
    }

    async fn try_each<F: Future<Output = Result<Option<LockGuard>>>>(
        &self,
        n: usize,
        try_one: impl Fn() -> F,
    ) -> Result<Collected> {
        let mut held = Collector::new();
        while held.len() < n {
            let Some(permit) = held.keep_during(try_one()).await?? else { return held.give_up().await };
            held.push(permit.with_locker(self.locks.id()));
        }
        held.finish().map(Collected::All)
    }

    fn gates(&self) -> [String; 2] {
        GATE_MARKS.map(|mark| format!("{}{mark}", self.name()))
    }
}

/// Waits for the release of `gates`, so that the process can exit after its work. Fails if one of `permits` is lost.
async fn release_gates(gates: MultiGuard, permits: &MultiGuard) -> Result<()> {
    // The gates have done their job even if they were lost, and a failed release is retried in the background.
    let _ = permits.keep_during(gates.release()).await?;
    hold_time::restart(permits.guards());
    Ok(())
}

fn check_number(semaphore: &Semaphore, n: usize) -> Result<()> {
    let count = semaphore.count();
    // Any number can wait for a paused semaphore.
    if n > 0 && (n <= count || count == 0) {
        return Ok(());
    }
    let message = format!("cannot acquire {n} permits of a semaphore that has {count}; request 1 to {count}");
    Err(Error::new(ErrorKind::InvalidInput, message).without_effect().with_key(semaphore.name()))
}
