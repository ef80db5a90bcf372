//! Drives the requests that are still in flight after a majority has responded, until they complete or time out.
//!
//! There are two kinds. Some are votes for a lock that is already held, which a renewal may need if another server
//! fails. The others are releases, renewals and yields. The caller polls these requests once, so that any unsent ones
//! use the caller's connections. After that, one background task per locker polls all of them. It sleeps for
//! [`POLL_INTERVAL`], lets responses wake it for another interval, and repeats this until nothing is in flight.
//!
//! A rejected vote is requested again, because another claim may have been about to release it. Requests to
//! unresponsive servers are resent once, over the background runtime's connections.
//!
//! Neither a delayed vote nor the queue position from a delayed yield may outlive its claim. The task therefore only
//! polls while it holds the mutex, and `stop_votes` removes the claim under the same mutex, so that no such request is
//! sent afterward. Requests without a response are dropped. Their [`Voter`](crate::client::voter::Voter) records that,
//! so that the cleanup follows them on every connection where they may still arrive.

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::backend::{BoxFuture, Claim, OwnerId};
use lock_redis_common::Response;
use parking_lot::Mutex;
use tokio::{
    task::unconstrained,
    time::{self, Instant, Timeout},
};

use crate::{
    client::{
        Servers,
        fan_out::{FanOut, drain, indexed},
        recovery::DataLossRecovery,
    },
    protocol::scripts::{Request, VoteReply},
    store::claim_state::{granted_token, mark_ending},
};

/// The maximum number of retried vote requests per claim, across all servers.
const MAX_RETRIES: usize = 20;

/// How long the task sleeps before it polls. Most responses arrive during that time, without having to wake the task.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// With more claims than this, responses don't wake the task, because it visits every claim each time.
const MAX_WAKING_CLAIMS: usize = 1024;

/// The requests that are still in flight, although no caller is waiting for them.
pub(crate) struct Stragglers {
    servers: Arc<Servers>,
    recovery: Arc<DataLossRecovery>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    votes: HashMap<OwnerId, PendingVotes>,
    /// The latest yield of each claim, with its deadline.
    yields: HashMap<OwnerId, (Instant, FanOut<u8>)>,
    others: Discarded,
    /// Whether the background task is running.
    has_task: bool,
}

/// Releases, renewals and other requests whose responses are discarded.
#[derive(Default)]
struct Discarded {
    /// The requests that the task hasn't polled yet, with their deadlines. Most are complete by the time it does.
    new: Vec<(Instant, BoxFuture<'static, ()>)>,
    slow: FuturesUnordered<Timeout<BoxFuture<'static, ()>>>,
}

struct PendingVotes {
    /// The servers that have not voted for the claim.
    missing: Vec<usize>,
    deadline: Instant,
    pending: FanOut<VoteReply>,
    request: Arc<Request>,
    retries_left: usize,
    /// Whether the requests have already timed out once and been resent.
    has_resent: bool,
}

impl Stragglers {
    pub(crate) fn new(servers: Arc<Servers>, recovery: Arc<DataLossRecovery>) -> Arc<Self> {
        Arc::new(Self { servers, recovery, state: Mutex::default() })
    }

    /// Keeps collecting votes from the `missing` servers after a claim has won a majority.
    ///
    /// This drives the `pending` requests, and retries the `rejected` ones with the token counter that each server
    /// returned. A server rejects a request if another claim hasn't released its vote yet, or arrived first with a
    /// newer token.
    pub(crate) fn collect_votes(
        self: &Arc<Self>,
        claim: &Claim,
        request: Arc<Request>,
        missing: Vec<usize>,
        pending: FanOut<VoteReply>,
        rejected: impl IntoIterator<Item = (usize, u64)>,
    ) {
        let deadline = Instant::now() + self.servers.server_timeout();
        let mut votes = PendingVotes {
            missing,
            deadline,
            pending,
            request,
            retries_left: MAX_RETRIES,
            has_resent: false,
        };
        for (index, counter) in rejected {
            votes.retry(index, counter, &self.servers);
        }
        // Poll once here, so that unsent requests use the caller's connections like the others.
        if votes.poll_in_flight(&mut Context::from_waker(Waker::noop()), self, Instant::now()) {
            self.add(|state| state.votes.insert(claim.owner(), votes));
        }
    }

    /// Requests votes for a held lock from the `missing` servers, unless the lock is being released.
    pub(crate) fn regain_votes(self: &Arc<Self>, claim: &Claim, request: Request, missing: Vec<usize>) {
        let mut votes = PendingVotes {
            missing: missing.clone(),
            deadline: Instant::now() + self.servers.server_timeout(),
            pending: FanOut::new(),
            request: Arc::new(request),
            retries_left: MAX_RETRIES,
            has_resent: false,
        };
        for index in missing {
            votes.retry(index, 0, &self.servers);
        }
        self.add(|state| {
            // `stop_votes` marks the claim as ending before it takes the mutex, so it can't miss this entry.
            if granted_token(claim).is_some() {
                state.votes.insert(claim.owner(), votes);
            }
        });
    }

    /// Stops sending vote requests and yields for a claim, so that its release or cleanup is its last request. Returns
    /// the servers whose votes were still being collected.
    pub(crate) fn stop_votes(&self, claim: &Claim) -> Vec<usize> {
        mark_ending(claim);
        let mut state = self.state.lock();
        let votes = state.votes.remove(&claim.owner());
        let pending_yield = state.yields.remove(&claim.owner());
        drop(state);
        pending_yield.into_iter().for_each(|(_, mut pending)| poll_once(&mut pending));
        votes.map_or_else(Vec::new, |mut votes| {
            // Consume the responses that have arrived, so that only the other requests count as abandoned.
            poll_once(&mut votes.pending);
            votes.missing
        })
    }

    /// Finishes a yield in the background, unless the claim ends first. This abandons the claim's previous yield.
    pub(crate) fn finish_yield(self: &Arc<Self>, claim: &Claim, mut pending: FanOut<u8>) {
        poll_once(&mut pending);
        if !pending.is_empty() {
            let deadline = Instant::now() + self.servers.server_timeout();
            self.add(|state| state.yields.insert(claim.owner(), (deadline, pending)));
        }
    }

    /// Finishes requests in the background, and discards their responses.
    pub(crate) fn finish<T: Send + 'static>(self: &Arc<Self>, mut pending: FanOut<T>) {
        poll_once(&mut pending);
        if !pending.is_empty() {
            let deadline = Instant::now() + self.servers.server_timeout();
            let responses = Box::pin(poll_fn(move |context| drain(&mut pending, context)));
            self.add(|state| state.others.new.push((deadline, responses)));
        }
    }

    fn add<T>(self: &Arc<Self>, add: impl FnOnce(&mut State) -> T) {
        let mut state = self.state.lock();
        add(&mut state);
        if !std::mem::replace(&mut state.has_task, true) {
            self.servers.runtime.spawn(Arc::clone(self).run());
        }
    }

    async fn run(self: Arc<Self>) {
        let interval = POLL_INTERVAL.min(self.servers.server_timeout() / 8);
        loop {
            time::sleep(interval).await;
            let mut next = pin!(time::sleep(interval));
            let done = poll_fn(|context| {
                let mut state = self.state.lock();
                let is_done = state.poll_all(context, &self);
                if is_done || state.votes.len() + state.yields.len() > MAX_WAKING_CLAIMS {
                    return Poll::Ready(is_done);
                }
                next.as_mut().poll(context).map(|()| false)
            });
            // With tokio's budget, one pass would only read about a hundred responses.
            if unconstrained(done).await {
                return;
            }
        }
    }
}

/// Sends any unsent requests over the caller's connections, and discards the responses that have arrived.
fn poll_once<T>(pending: &mut FanOut<T>) {
    let _ = drain(pending, &mut Context::from_waker(Waker::noop()));
}

impl State {
    /// Handles the responses that have arrived, and drops the requests that have timed out. Returns `true` if nothing
    /// is in flight any more.
    fn poll_all(&mut self, context: &mut Context<'_>, stragglers: &Stragglers) -> bool {
        let now = Instant::now();
        self.votes.retain(|_, votes| votes.poll_in_flight(context, stragglers, now));
        let others = self.others.drain(context);
        self.yields.retain(|_, (deadline, pending)| drain(pending, context).is_pending() && now < *deadline);
        self.has_task = !(self.votes.is_empty() && self.yields.is_empty() && others.is_ready());
        !self.has_task
    }
}

impl Discarded {
    /// Polls the requests that are new or were woken. Returns `Ready` when none is left.
    fn drain(&mut self, context: &mut Context<'_>) -> Poll<()> {
        for (deadline, mut responses) in self.new.drain(..) {
            if responses.as_mut().poll(context).is_pending() {
                self.slow.push(time::timeout_at(deadline, responses));
            }
        }
        while std::task::ready!(self.slow.poll_next_unpin(context)).is_some() {}
        Poll::Ready(())
    }
}

impl PendingVotes {
    /// Handles the responses that have arrived. Returns whether any request is still worth waiting for.
    fn poll_in_flight(&mut self, context: &mut Context<'_>, stragglers: &Stragglers, now: Instant) -> bool {
        loop {
            match self.pending.poll_next_unpin(context) {
                Poll::Ready(Some((index, Ok(Response { value, .. })))) => match value {
                    VoteReply::Granted(_) => self.missing.retain(|missing| *missing != index),
                    VoteReply::DataLost(loss_id) => stragglers.recovery.report_loss(index, &loss_id),
                    rejected => {
                        if let Some(counter) = rejected.retry_counter() {
                            self.retry(index, counter, &stragglers.servers);
                        }
                    }
                },
                Poll::Ready(Some((_, Err(error)))) => stragglers.recovery.report_failure(&error),
                Poll::Ready(None) => return false,
                Poll::Pending if now < self.deadline => return true,
                Poll::Pending if self.has_resent => return false,
                Poll::Pending => self.resend_all(&stragglers.servers),
            }
        }
    }

    /// Resends the requests to the missing servers, over connections that don't depend on the caller's runtime. That
    /// runtime may be blocked, and unable to read a response that has already arrived.
    fn resend_all(&mut self, servers: &Servers) {
        self.has_resent = true;
        self.pending = FanOut::new();
        for index in self.missing.clone() {
            self.retry(index, 0, servers);
        }
    }

    fn retry(&mut self, index: usize, counter: u64, servers: &Servers) {
        if self.retries_left > 0 {
            self.retries_left -= 1;
            let voter = Arc::clone(&servers.voters[index]);
            // Each of these requests has its own timeout.
            self.deadline = Instant::now() + 2 * servers.server_timeout();
            // Another claim needs a moment to release its vote.
            let pause = if counter == 0 { servers.server_timeout() / 16 } else { Duration::ZERO };
            self.pending.push(indexed(index, voter.retry_vote(self.request.to_holder_retry(counter), pause)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_request_is_not_polled_again_until_it_times_out() {
        let mut polls = 0;
        let request = poll_fn(move |_| {
            polls += 1;
            assert!(polls <= 3);
            Poll::Pending
        });
        let mut requests = Discarded::default();
        requests.new.push((Instant::now() + POLL_INTERVAL, Box::pin(request)));
        for _ in 0..100 {
            assert!(requests.drain(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        poll_fn(|context| requests.drain(context)).await;
    }
}
