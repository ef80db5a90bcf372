//! Single flight: concurrent callers share the result of one attempt.

use std::{fmt, future::Future};

use tokio::{runtime::Handle, sync::watch};

use crate::{error::Result, runtime::background::runtime_ended, util::mutex::Mutex};

/// Runs an operation, such as connecting, in its own task, and shares the result with all concurrent callers. This is
/// also known as single flight.
///
/// The attempt keeps running even if its callers are cancelled or not polled, so the next caller does not have to start
/// over. A failure is reported to all callers at the same time.
pub struct SharedAttempt<T> {
    runtime: Handle,
    in_flight: Mutex<Option<SharedOutcome<T>>>,
}

type SharedOutcome<T> = watch::Receiver<Option<Result<T>>>;

impl<T: Clone + Send + Sync + 'static> SharedAttempt<T> {
    /// Creates a `SharedAttempt` whose attempts will run in `runtime`. This does not start one.
    #[must_use]
    pub fn new(runtime: Handle) -> Self {
        Self { runtime, in_flight: Mutex::default() }
    }

    /// Returns the value of `cached` if there is one. Otherwise, joins the running attempt or starts a new one with
    /// `start`, and returns its result.
    ///
    /// An attempt must make its value available to `cached` before it finishes. Otherwise, a caller could repeat work
    /// that is already done.
    ///
    /// # Errors
    ///
    /// The error of the attempt, or [`Closed`](crate::ErrorKind::Closed) if the runtime has shut down or the attempt
    /// panicked.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. The attempt keeps running without the caller, so it needs its own timeout.
    pub async fn run<F>(&self, cached: impl Fn() -> Option<T>, start: impl FnOnce() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        if let Some(value) = cached() {
            return Ok(value);
        }
        let mut outcome = {
            let mut in_flight = self.in_flight.lock();
            match in_flight.as_ref().filter(|outcome| is_running(outcome)) {
                Some(outcome) => outcome.clone(),
                None => {
                    // An attempt that was in flight during the first check may have finished since then.
                    if let Some(value) = cached() {
                        return Ok(value);
                    }
                    let (sender, outcome) = watch::channel(None);
                    let attempt = start();
                    self.runtime.spawn(async move { sender.send(Some(attempt.await)) });
                    in_flight.insert(outcome).clone()
                }
            }
        };
        // The sender is only dropped without an outcome if the runtime shuts down or the attempt panics.
        let result = outcome.wait_for(Option::is_some).await.map_err(|_| runtime_ended())?;
        result.clone().expect("an outcome was waited for")
    }
}

fn is_running<T>(outcome: &SharedOutcome<T>) -> bool {
    outcome.borrow().is_none() && outcome.has_changed().is_ok()
}

impl<T> fmt::Debug for SharedAttempt<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedAttempt").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::{sync::Notify, task};

    use super::*;
    use crate::error::{Error, ErrorKind};

    fn no_cache<T>() -> Option<T> {
        None
    }

    #[tokio::test]
    async fn cache_is_checked_again_before_starting_an_attempt() {
        let shared = SharedAttempt::new(Handle::current());
        let checks = AtomicUsize::new(0);
        let cached = || (checks.fetch_add(1, Ordering::Relaxed) > 0).then_some("cached");
        let value = shared.run(cached, || async { Ok("created again") }).await.unwrap();
        assert_eq!(value, "cached");
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_attempt_and_its_failure() {
        let shared = SharedAttempt::<()>::new(Handle::current());
        let attempts = AtomicUsize::new(0);
        let finish = std::sync::Arc::new(Notify::new());
        let call = || {
            shared.run(no_cache, || {
                attempts.fetch_add(1, Ordering::Relaxed);
                let finish = std::sync::Arc::clone(&finish);
                async move {
                    finish.notified().await;
                    Err(Error::new(ErrorKind::Unavailable, "cannot connect"))
                }
            })
        };
        let (first, second, ()) = tokio::join!(call(), call(), async {
            task::yield_now().await;
            finish.notify_one();
        });
        assert_eq!(attempts.load(Ordering::Relaxed), 1);
        for outcome in [first, second] {
            assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Unavailable);
        }
        finish.notify_one();
        call().await.unwrap_err();
        assert_eq!(attempts.load(Ordering::Relaxed), 2, "a finished attempt should not be shared");
    }

    #[test]
    fn fails_with_closed_after_the_runtime_shuts_down() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let shared = SharedAttempt::<()>::new(runtime.handle().clone());
        drop(runtime);
        let other = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let error = other.block_on(shared.run(no_cache, || async { Ok(()) })).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed);
    }
}
