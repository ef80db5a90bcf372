//! The request timeout.
//!
//! An operation can need several requests, for example a read and then a write. Its timeout is applied from outside,
//! where those requests aren't visible. The backend therefore calls [`restart_timeout`] after a response, which
//! increments a thread-local counter. A timeout that sees the counter change while it polls its operation starts again.

use std::{
    cell::Cell,
    future,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::Either;
use pin_project_lite::pin_project;
use tokio::{
    task::coop::{has_budget_remaining, unconstrained},
    time::{self, Instant, Sleep},
};

use crate::{
    error::{Error, Result},
    runtime::background::check_runtime,
};

/// How often one timeout can restart. This ends an operation that keeps getting responses but never finishes.
const MAX_RESTARTS: u8 = 16;

thread_local! {
    static RESPONSES: Cell<u32> = const { Cell::new(0) };
}

/// Gives the next request of the current operation a whole request timeout.
///
/// Call this when the server has responded, if the operation may need another request. Otherwise all of its requests
/// share one timeout, and a slow server looks like one that is down. It never extends a lease.
///
/// It must be called from the operation's own future, and has no effect in a task that the operation has spawned. A
/// timeout restarts at most 16 times.
pub fn restart_timeout() {
    RESPONSES.set(RESPONSES.get().wrapping_add(1));
}

/// Runs `operation`, and calls `notify` after it has called [`restart_timeout`]. A spawned task can use this to restart
/// the timeout of the task that waits for it.
pub async fn on_timeout_restart<F: Future>(mut operation: Pin<&mut F>, notify: impl Fn()) -> F::Output {
    future::poll_fn(|context| {
        let responses = RESPONSES.get();
        let poll = operation.as_mut().poll(context);
        if RESPONSES.get() != responses {
            notify();
        }
        poll
    })
    .await
}

/// Runs `operation` so that it doesn't restart the timeouts around it.
pub async fn without_timeout_restarts<F: Future>(operation: F) -> F::Output {
    let mut operation = pin!(operation);
    future::poll_fn(|context| {
        let responses = RESPONSES.get();
        let poll = operation.as_mut().poll(context);
        RESPONSES.set(responses);
        poll
    })
    .await
}

/// Fails with [`Unavailable`](crate::ErrorKind::Unavailable) if `request` neither completes nor calls
/// [`restart_timeout`] for `timeout`. The request may still take effect.
///
/// # Errors
///
/// That timeout, or the error of `request`.
///
/// # Cancel safety
///
/// The same as `request`.
///
/// # Panics
///
/// Panics outside of a tokio runtime.
pub fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<T>> {
    Timeout { request, timer: time::sleep(timeout), timeout, restarts: 0 }
}

/// Like [`with_timeout`], but returns an error outside of a tokio runtime.
pub(crate) fn with_checked_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<T>> {
    match check_runtime() {
        Ok(()) => Either::Left(with_timeout(timeout, request)),
        Err(error) => Either::Right(future::ready(Err(error))),
    }
}

pin_project! {
    // An async function would store the request's future twice, and these futures are large.
    struct Timeout<F> {
        #[pin]
        request: F,
        #[pin]
        timer: Sleep,
        timeout: Duration,
        restarts: u8,
    }
}

impl<T, F: Future<Output = Result<T>>> Future for Timeout<F> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let mut this = self.project();
        let had_budget = has_budget_remaining();
        let responses = RESPONSES.get();
        if let Poll::Ready(response) = this.request.poll(context) {
            return Poll::Ready(response);
        }
        if RESPONSES.get() != responses
            && *this.restarts < MAX_RESTARTS
            && let Some(deadline) = Instant::now().checked_add(*this.timeout)
        {
            *this.restarts += 1;
            this.timer.as_mut().reset(deadline);
        }
        // The timer must fire even if the request has used up the task's budget. But if the budget was gone before,
        // the request had no chance to read its response.
        let fired =
            if had_budget { pin!(unconstrained(this.timer)).poll(context) } else { this.timer.poll(context) };
        fired.map(|()| Err(Error::no_response(*this.timeout)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    async fn operation(requests: u8, latency: Duration) -> Result<()> {
        for _ in 0..requests {
            time::sleep(latency).await; // why: paused time, which models a round trip
            restart_timeout();
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn responses_only_restart_the_timeouts_of_their_own_operation() {
        let (slow, unresponsive, endless) = tokio::join!(
            with_timeout(TIMEOUT, with_timeout(TIMEOUT, operation(5, TIMEOUT / 2))),
            with_timeout(TIMEOUT, operation(1, 2 * TIMEOUT)),
            with_timeout(TIMEOUT, operation(u8::MAX, TIMEOUT / 2)),
        );
        assert_eq!([slow.is_ok(), unresponsive.is_ok(), endless.is_ok()], [true, false, false]);
    }
}
