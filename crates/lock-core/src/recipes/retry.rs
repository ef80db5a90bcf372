//! Waiting by retrying with backoff, for backends that cannot wait.

use std::time::Duration;

use rand::RngExt;
use tokio::time;

use crate::{
    admin::inspect::Inspector,
    backend::{
        permit_queue::PermitQueue,
        traits::{Backend, WaitingBackend},
    },
    capabilities::{Capabilities, Waiting},
    error::{Error, ErrorKind, Result},
    guard::LockGuard,
    key::Key,
    locker::Locker,
    util::runtime::check_runtime,
};

/// A backend wrapper that waits for a lock by retrying with backoff. Create one with [`Locker::retrying`].
///
/// Prefer a backend that can wait by itself, such as `lock-local` within one process, or any server backend.
///
/// # Why this is not the default: livelock
///
/// Waiters that retry in a tight loop use up the CPU that the holder needs to finish its work. The more waiters there
/// are, the less progress anyone makes, which is called a *livelock*. The tutorial `02_trylock` measures this.
///
/// Backoff avoids the livelock but adds latency, because a key can be free while every waiter is sleeping. Retrying is
/// also unfair, so one waiter can starve while others keep winning.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use lock_core::{Backoff, Locker, Result, backend::Backend};
///
/// /// Waits for a lock on a backend that cannot wait, such as `lock-trylock`.
/// async fn wait<B: Backend>(locks: &Locker<B>) -> Result<()> {
///     let backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50))?;
///     locks.retrying(backoff).lock("orders/42").await?.release().await
/// }
/// ```
#[derive(Debug)]
pub struct Retrying<B: Backend> {
    inner: Locker<B>,
    backoff: Backoff,
}

/// Exponential backoff with jitter, for [`Locker::retrying`].
///
/// The delay doubles after each attempt, up to a limit. Each delay is then randomly reduced to between 50% and 100% of
/// its length, so that waiters don't all retry at the same time.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use lock_core::Backoff;
///
/// let backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1))?;
/// assert!(backoff.pause(0) <= Duration::from_millis(10));
/// assert!(backoff.pause(20) >= Duration::from_millis(500));
/// # Ok::<(), lock_core::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
}

impl Backoff {
    /// Creates a backoff whose delay grows from `first` to `longest`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`]: `first` is zero, which would be a busy loop, or is greater than `longest`.
    pub fn new(first: Duration, longest: Duration) -> Result<Self> {
        if first.is_zero() || first > longest {
            let reason = format!(
                "invalid backoff from {first:?} to {longest:?}: the first delay must be greater than zero \
                 and must not exceed the longest"
            );
            return Err(Error::new(ErrorKind::InvalidInput, reason).without_effect());
        }
        Ok(Self { first, longest })
    }

    /// Returns the delay after the given `attempt`, counting from zero.
    #[must_use]
    pub fn pause(&self, attempt: u32) -> Duration {
        let delay =
            self.first.saturating_mul(1_u32.checked_shl(attempt).unwrap_or(u32::MAX)).min(self.longest);
        delay.mul_f64(rand::rng().random_range(0.5..=1.0))
    }
}

impl<B: Backend> Locker<B> {
    /// Returns a locker that waits by retrying with `backoff`. It shares the same locks as this locker.
    ///
    /// Read [`Retrying`] first, because retries can use a lot of CPU under contention.
    #[doc(alias("retry", "spin"))]
    #[must_use]
    pub fn retrying(&self, backoff: Backoff) -> Locker<Retrying<B>> {
        self.wrapped_in(Retrying { inner: self.clone(), backoff })
    }
}

#[deny(clippy::missing_trait_methods)]
impl<B: Backend> Backend for Retrying<B> {
    fn capabilities(&self) -> Capabilities {
        Capabilities { waiting: Waiting::Polling, ..self.inner.capabilities() }
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        self.inner.backend().try_lock(key).await
    }

    async fn try_lock_shared(&self, key: Key) -> Result<Option<LockGuard>> {
        self.inner.backend().try_lock_shared(key).await
    }

    async fn close(&self) {
        self.inner.close().await;
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        self.inner.backend().read_record(key).await
    }

    fn inspect(&self) -> Option<Inspector<'_>> {
        self.inner.backend().inspect()
    }

    fn permit_queue(&self) -> Option<&dyn PermitQueue> {
        self.inner.backend().permit_queue()
    }

    fn takeover_in(&self, key: &Key) -> Option<Duration> {
        self.inner.backend().takeover_in(key)
    }
}

impl<B: Backend> WaitingBackend for Retrying<B> {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        self.retry(|| self.try_lock(key.clone())).await
    }

    async fn lock_shared(&self, key: Key) -> Result<LockGuard> {
        self.retry(|| self.try_lock_shared(key.clone())).await
    }
}

impl<B: Backend> Retrying<B> {
    async fn retry<F>(&self, attempt: impl Fn() -> F) -> Result<LockGuard>
    where
        F: Future<Output = Result<Option<LockGuard>>>,
    {
        for retries in 0_u32.. {
            if let Some(guard) = attempt().await? {
                return Ok(guard);
            }
            check_runtime()?;
            time::sleep(self.backoff.pause(retries)).await;
        }
        unreachable!("2^32 pauses outlast the process")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit() {
        let backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(60)).unwrap();
        for (attempt, delay) in [(0, 10), (1, 20), (2, 40), (3, 60), (31, 60), (32, 60), (u32::MAX, 60)] {
            let delay = Duration::from_millis(delay);
            assert!((delay / 2..=delay).contains(&backoff.pause(attempt)), "try {attempt}");
        }
    }

    #[test]
    fn invalid_delays_are_rejected() {
        assert!(Backoff::new(Duration::ZERO, Duration::MAX).is_err());
        assert!(Backoff::new(Duration::from_secs(2), Duration::from_secs(1)).is_err());
    }
}
