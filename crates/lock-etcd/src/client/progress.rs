//! Lets a renewal check that its session's watch stream is alive and up to date.
//!
//! A gRPC load balancer can send the quorum read to a healthy member while the stream stays on a frozen one. A renewal
//! therefore also waits for a response on the stream that has at least the revision of that read. Any response counts,
//! and an idle stream gets one by requesting a progress notification.
//!
//! This only shows that the stream's member has applied the revision. Its events may still be on their way, because
//! releases before 3.4.25 and 3.5.8 can send a notification ahead of them. Later releases ignore the request while a
//! watch is unsynced, so it is repeated.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{self, Instant},
};

use crate::error::Failure;

/// How many notifications are requested within one timeout, before the stream counts as dead.
const MAX_REQUESTS: u32 = 8;

/// The revision that a renewal is waiting for. The stream resets it to `None` once it has reached that revision.
pub(super) type Awaited = watch::Sender<Option<i64>>;

/// The renewal's side of the check.
pub(super) struct Check(watch::Receiver<Option<i64>>);

impl Check {
    pub(super) fn start(awaited: &Awaited, revision: i64) -> Self {
        // An earlier renewal may still be waiting.
        awaited.send_modify(|awaited| *awaited = Some(revision).max(*awaited));
        Self(awaited.subscribe())
    }

    /// Waits until the stream has reached the revision, or nothing is watched.
    pub(super) async fn passed(mut self) {
        // The wait cannot fail, because the session has a sender.
        let _ = self.0.wait_for(Option::is_none).await;
    }
}

/// The stream's side of the check.
pub(super) struct Progress {
    awaited: Awaited,
    requests: u32,
    last_request: Instant,
}

impl Progress {
    pub(super) fn new(awaited: Awaited) -> Self {
        Self { awaited, requests: 0, last_request: Instant::now() }
    }

    /// Waits until a renewal is waiting for the stream.
    pub(super) async fn awaited(&self) {
        // The wait cannot fail, because `self` has a sender.
        let _ = self.awaited.subscribe().wait_for(Option::is_some).await;
    }

    /// Lets the renewal pass, because nothing is watched and no event can be missed.
    pub(super) fn pass(&mut self) {
        self.record(i64::MAX);
    }

    /// Records that the stream has reached `revision`.
    pub(super) fn record(&mut self, revision: i64) {
        if self.awaited.send_if_modified(|awaited| awaited.take_if(|awaited| *awaited <= revision).is_some())
        {
            self.restart();
        }
    }

    /// Gives the stream a whole timeout again.
    pub(super) fn restart(&mut self) {
        self.requests = 0;
    }

    /// Waits until the stream has to request a notification, or fails if that has been in vain for `timeout`.
    pub(super) async fn next_request(&mut self, timeout: Duration) -> Result<(), Failure> {
        self.awaited().await;
        if self.requests > 0 {
            time::sleep_until(self.last_request + timeout / MAX_REQUESTS).await;
        }
        self.requests += 1;
        self.last_request = Instant::now();
        if self.requests > MAX_REQUESTS { Err(Failure::NoResponse(timeout)) } else { Ok(()) }
    }
}
