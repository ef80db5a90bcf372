//! Passes a key from one task of a locker to the next without waking the background thread.
//!
//! # How it works
//!
//! Normally the contender sends a holder's release together with the next acquire (`wait/handoff.rs`). That takes two
//! thread wakeups, which cost as much as the request if the server is nearby. While a [`Relay`] is open, each holder
//! sends that request itself, and offers the new guard to the next waiter. The contender only checks for progress.
//!
//! Any other result closes the relay and goes to the contender, for example a claim that was queued behind another
//! locker. A holder's future may also stop being polled. The contender then closes the relay and cleans up the claim
//! that is in flight. Offering a guard and closing the relay use the same mutex, so no waiter gets that claim's guard.

use std::{mem, pin::Pin, sync::Arc, time::Duration};

use futures_util::future::{MaybeDone, maybe_done};
use tokio::{sync::oneshot, time};

use crate::{
    backend::lease_store::{LeaseStore, Released},
    claim::{Claim, OwnerId},
    engine::{Engine, lease::Lease},
    error::Result,
    key::Key,
    lease::acquire::{AttemptResult, LeaseSuccessor, attempt_with_release, discard_grant, new_waiter},
    util::{future::BoxFuture, mutex::Mutex},
    wait::{
        handoff::SendHandoff,
        list::{Contender, LocalWaiters},
        pickup::PICKUP_TIMEOUT,
    },
};

/// The contender's end of a relay. Dropping it cleans up the claim that is in flight.
pub(super) struct Relay<S: LeaseStore> {
    shared: Arc<Shared<S>>,
    result: MaybeDone<oneshot::Receiver<AttemptResult<S>>>,
}

struct Shared<S: LeaseStore> {
    engine: Arc<Engine<S>>,
    waiters: Arc<LocalWaiters>,
    key: Key,
    state: Mutex<State<S>>,
}

struct State<S: LeaseStore> {
    stage: Stage<S>,
    /// Whether a holder has started a handoff since the contender last checked.
    has_progressed: bool,
}

/// Sends the last result of a relay to the contender. It is dropped if the request fails or is cancelled.
type ResultSender<S> = oneshot::Sender<AttemptResult<S>>;

enum Stage<S: LeaseStore> {
    /// The next holder can send its handoff.
    Ready(ResultSender<S>),
    /// A holder is acquiring the key for this claim.
    InFlight(OwnerId),
    /// Like `InFlight`, but even a guard goes to the contender.
    Closing(OwnerId),
    Closed,
}

impl<S: LeaseStore> Relay<S> {
    /// Opens a relay, which holders can find until the successor is dropped. Dropped guards can't send a request, so
    /// they pass their releases to the successor.
    pub(super) fn open<'a>(
        engine: &'a Arc<Engine<S>>,
        contender: &'a Contender,
    ) -> (Self, LeaseSuccessor<'a>) {
        let (sender, receiver) = oneshot::channel();
        let shared = Arc::new(Shared {
            engine: Arc::clone(engine),
            waiters: Arc::clone(contender.waiters()),
            key: contender.key().clone(),
            state: Mutex::new(State { stage: Stage::Ready(sender), has_progressed: false }),
        });
        let successor = engine.successors.register(contender.key(), Some(Arc::clone(&shared) as _));
        (Self { shared, result: maybe_done(receiver) }, successor)
    }

    /// Waits until a handoff needs the contender, or until none has started for `interval`. This is cancel safe.
    pub(super) async fn stalled(&mut self, interval: Duration) {
        while time::timeout(interval, &mut self.result).await.is_err()
            && mem::take(&mut self.shared.state.lock().has_progressed)
        {}
    }

    /// Prevents further handoffs. Returns `true` if the relay was idle, so that it will have no result.
    pub(super) fn close(&self) -> bool {
        let stage = &mut self.shared.state.lock().stage;
        let was_idle = matches!(stage, Stage::Ready(_));
        *stage = match *stage {
            Stage::InFlight(owner) | Stage::Closing(owner) => Stage::Closing(owner),
            Stage::Ready(_) | Stage::Closed => Stage::Closed,
        };
        was_idle
    }

    /// Returns the result of the last handoff, unless it was offered to a waiter, has failed or takes too long. Call
    /// [`close`](Self::close) first.
    pub(super) async fn into_result(mut self) -> Option<AttemptResult<S>> {
        time::timeout(PICKUP_TIMEOUT, &mut self.result).await.ok()?;
        // If the request has failed or was cancelled, its sender cleans up the claim.
        self.shared.state.lock().stage = Stage::Closed;
        Pin::new(&mut self.result).take_output()?.ok()
    }
}

impl<S: LeaseStore> Drop for Relay<S> {
    fn drop(&mut self) {
        let stage = mem::replace(&mut self.shared.state.lock().stage, Stage::Closed);
        if let Stage::InFlight(owner) | Stage::Closing(owner) = stage {
            discard_grant(&self.shared.engine, &self.shared.key, owner);
        }
    }
}

impl<S: LeaseStore> Shared<S> {
    /// Starts a handoff to the claim `owner`, if the relay is ready.
    fn start(&self, owner: OwnerId) -> Option<ResultSender<S>> {
        let mut state = self.state.lock();
        match mem::replace(&mut state.stage, Stage::InFlight(owner)) {
            Stage::Ready(sender) => {
                state.has_progressed = true;
                Some(sender)
            }
            stage => {
                state.stage = stage;
                None
            }
        }
    }

    /// Passes `result` to the next waiter or to the contender, or drops it if the contender has given up on it.
    fn deliver(&self, result: AttemptResult<S>, sender: ResultSender<S>) {
        let mut state = self.state.lock();
        let result = match (mem::replace(&mut state.stage, Stage::Closed), result) {
            (Stage::InFlight(_), Ok(guard)) => match self.waiters.start_offer(&self.key, guard) {
                Ok(wake_waiter) => {
                    state.stage = Stage::Ready(sender);
                    drop(state);
                    return wake_waiter();
                }
                Err(guard) => Ok(guard),
            },
            (_, result) => result,
        };
        drop(state);
        let _ = sender.send(result);
    }
}

impl<S: LeaseStore> SendHandoff<Arc<Lease<Claim>>> for Shared<S> {
    fn send<'a>(&'a self, holder: &'a Arc<Lease<Claim>>) -> BoxFuture<'a, Option<Result<Released>>> {
        Box::pin(async move {
            let _active_acquire = self.engine.track_acquire();
            if self.engine.check_open().is_err() || !self.waiters.needs_offer(&self.key) {
                return None;
            }
            let next = new_waiter(&self.engine, &self.key);
            let Some(sender) = self.start(next.held().subject().owner()) else {
                next.disarm();
                return None;
            };
            let mut released = None;
            let report = |result| released = Some(result);
            if let Ok(result) = attempt_with_release(&self.engine, holder.subject(), next, report).await {
                self.deliver(result, sender);
            }
            released
        })
    }
}

#[cfg(test)]
mod tests;
