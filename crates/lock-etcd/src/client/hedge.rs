//! Hedged requests. A slow endpoint can't be told from a dead one until it responds, so an overdue request stays in
//! flight while the next endpoint is tried, and the first response counts.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    time::{self, Instant},
};

/// Decides when a request is overdue.
///
/// Normally that leaves time for another endpoint within the request timeout. It takes longer just after a slow
/// response, because otherwise every request to a slow cluster would cause a failover and a duplicate.
pub(crate) struct HedgeDelay {
    request_timeout: Duration,
    /// The longer delay, and when it was set.
    extended: Mutex<Option<(Duration, Instant)>>,
}

impl HedgeDelay {
    pub(crate) fn new(request_timeout: Duration) -> Self {
        Self { request_timeout, extended: Mutex::default() }
    }

    fn normal(&self) -> Duration {
        self.request_timeout * 3 / 5
    }

    pub(crate) fn get(&self) -> Duration {
        // With the default options, this spans two renewals.
        let extended = self.extended.lock().filter(|(_, since)| since.elapsed() < 4 * self.request_timeout);
        extended.map_or_else(|| self.normal(), |(delay, _)| delay)
    }

    fn record(&self, latency: Duration) {
        if latency >= self.normal() {
            *self.extended.lock() = Some((latency.min(self.request_timeout) * 3 / 2, Instant::now()));
        }
    }
}

/// An attempt on one endpoint. It can consist of several requests, each of which is timed separately.
pub(crate) struct Attempt {
    delay: Arc<HedgeDelay>,
    sent: Mutex<Instant>,
    wants_next: AtomicBool,
}

impl Attempt {
    pub(crate) fn new(delay: &Arc<HedgeDelay>) -> Self {
        Self {
            delay: Arc::clone(delay),
            sent: Mutex::new(Instant::now()),
            wants_next: AtomicBool::new(false),
        }
    }

    /// Starts to time the first request.
    pub(crate) fn start(&self) {
        *self.sent.lock() = Instant::now();
    }

    /// Records a successful response, and starts to time the next request.
    pub(crate) fn record_response(&self) {
        self.delay.record(self.sent.lock().elapsed());
        self.start();
    }

    /// Makes [`race`] start the next attempt. This must be called from the attempt's own future.
    pub(crate) fn request_next(&self) {
        self.wants_next.store(true, Ordering::Relaxed);
    }

    /// Polls `requests` until they complete, or one of them is overdue.
    pub(crate) async fn wait_until_overdue<F: Future>(&self, mut requests: Pin<&mut F>) -> Option<F::Output> {
        let (delay, tolerance) = (self.delay.get(), self.delay.request_timeout / 8);
        let response = self.wait(delay, requests.as_mut()).await;
        let elapsed = self.sent.lock().elapsed();
        if response.is_some() || elapsed < delay + tolerance {
            return response;
        }
        // The timer was late, so the runtime was blocked, together with its connection. That is no reason to move all
        // of the locker's watches.
        self.wait(elapsed + tolerance, requests).await
    }

    /// Polls `requests` until they complete, or one of them has had no response for `timeout`.
    pub(crate) async fn wait<F: Future>(
        &self,
        timeout: Duration,
        mut requests: Pin<&mut F>,
    ) -> Option<F::Output> {
        let deadline = || *self.sent.lock() + timeout;
        let mut sleep = pin!(time::sleep_until(deadline()));
        let mut timer_runtime = Handle::current().id();
        let response = poll_fn(|context| {
            if let Poll::Ready(response) = requests.as_mut().poll(context) {
                return Poll::Ready(Some(response));
            }
            // If the caller is cancelled, the request continues on another runtime. The caller's runtime may have shut
            // down, together with its timers.
            if let Ok(runtime) = Handle::try_current()
                && (runtime.id() != timer_runtime || sleep.deadline() != deadline())
            {
                timer_runtime = runtime.id();
                sleep.set(time::sleep_until(deadline()));
            }
            sleep.as_mut().poll(context).map(|()| None)
        });
        response.await
    }
}

/// Starts attempt 0, and another one whenever the newest [requests](Attempt::request_next) that. Returns the first
/// outcome that `is_final`, or else the last one.
pub(crate) async fn race<F: Future>(
    delay: &Arc<HedgeDelay>,
    start: impl Fn(usize, Arc<Attempt>) -> F,
    is_final: impl Fn(&F::Output) -> bool,
) -> F::Output {
    let mut newest = Arc::new(Attempt::new(delay));
    let mut running = vec![Box::pin(start(0, Arc::clone(&newest)))];
    let mut started = 1;
    let outcome = poll_fn(|context| {
        let mut index = 0;
        while let Some(attempt) = running.get_mut(index) {
            let polled = attempt.as_mut().poll(context);
            if newest.wants_next.load(Ordering::Relaxed) {
                newest = Arc::new(Attempt::new(delay));
                running.push(Box::pin(start(started, Arc::clone(&newest))));
                started += 1;
            }
            match polled {
                Poll::Ready(outcome) if is_final(&outcome) || running.len() == 1 => {
                    return Poll::Ready(outcome);
                }
                Poll::Ready(_) => drop(running.remove(index)),
                Poll::Pending => index += 1,
            }
        }
        Poll::Pending
    });
    outcome.await
}
