//! Tells a slow server from a dead one.
//!
//! A request can wait for a connection to open, for an earlier batch, or for its turn behind a pooler. Other tasks get
//! the responses that it waits for, and [`restart_timeout`] can't cross tasks. They therefore report them here.

use std::{pin::Pin, time::Duration};

use tokio::{sync::Notify, time::Instant};

use crate::{
    request::{step_timeout::with_reported_steps, timeout::restart_timeout},
    util::mutex::Mutex,
};

/// Passes slow responses on to the requests that wait behind them.
#[derive(Debug)]
pub struct Progress {
    /// The time after which a response is slow. Reports are also this far apart, because restarts are limited.
    interval: Duration,
    last_report: Mutex<Instant>,
    reported: Notify,
}

impl Progress {
    /// Creates a `Progress` that ignores responses which took less than `interval`.
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        Self { interval, last_report: Mutex::new(Instant::now()), reported: Notify::new() }
    }

    /// Reports a response to work that began at `start`. A fast one is ignored: it delays no other request, and must
    /// not hide that another connection is half-open.
    pub fn report(&self, start: Instant) {
        let mut last_report = self.last_report.lock();
        if start.max(*last_report).elapsed() >= self.interval {
            *last_report = Instant::now();
            drop(last_report);
            self.reported.notify_waiters();
        }
    }

    /// Awaits `request`, and restarts the caller's timeout after each report.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn follow<F: Future>(&self, mut request: Pin<&mut F>) -> F::Output {
        loop {
            tokio::select! {
                // The last report often arrives together with the result, and still counts for the next request.
                biased;
                () = self.reported.notified() => restart_timeout(),
                output = &mut request => return output,
            }
        }
    }

    /// Like [`follow`](Self::follow), but also restarts the timeout when `request` completes.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn follow_and_restart<F: Future>(&self, request: Pin<&mut F>) -> F::Output {
        let output = self.follow(request).await;
        restart_timeout();
        output
    }

    /// Runs an exchange of several messages, and returns `None` if one response takes longer than `timeout`.
    ///
    /// Each wakeup counts as a response, so the current task must not wait for anything else.
    ///
    /// # Cancel safety
    ///
    /// The same as `exchange`.
    pub fn exchange<F: Future>(
        &self,
        timeout: Duration,
        exchange: F,
    ) -> impl Future<Output = Option<F::Output>> {
        let start = Instant::now();
        with_reported_steps(timeout, exchange, move || self.report(start))
    }
}
