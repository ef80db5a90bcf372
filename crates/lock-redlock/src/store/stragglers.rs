//! Requests that are still under way when a majority has answered. Nobody waits for them, and yet they are finished, or
//! given up when they are late.
//!
//! There are two kinds: votes for a claim that already holds its key, which a renewal may need once another server
//! fails, and answers to releases, renewals and yielded votes. The caller polls these requests once, so that whatever
//! was not sent yet goes over the caller's connections. Then one task of the locker polls all of them. The task sleeps
//! for [`LOOK`], lets the answers wake it for as long again, and repeats that until nothing is under way.
//!
//! A server that refused its vote is asked again, since the vote may only have been on the way back from another claim.
//! Servers that stay silent are asked once more over the locker's own connections.
//!
//! A late vote must not outlive the end of its claim, nor must the place that a late yield gives it. The task therefore
//! polls only under the mutex, and `stop_votes` takes the claim out under the same mutex: no such request is sent after
//! that. Requests without an answer are dropped, which their [`Voter`](crate::client::voter::Voter) notes, so the end goes
//! after them wherever they may still arrive.

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::StreamExt;
use lock_core::backend::{BoxFuture, Claim, OwnerId};
use lock_redis::Response;
use parking_lot::Mutex;
use tokio::time::{self, Instant};

use crate::{
    client::{
        Servers,
        fan_out::{Asked, indexed},
        recovery::AmnesiaRecovery,
    },
    protocol::scripts::{Request, VoteReply},
    store::claim_state::{note_end, token_of},
};

/// How many times servers are asked again on behalf of one claim, all servers together.
const MOST_AGAIN: usize = 20;

/// How long the task sleeps before it looks at the answers. Most have come by then, and none of them had to wake the
/// task.
const LOOK: Duration = Duration::from_millis(20);

/// The last votes for claims that already hold their keys, and the last answers to other requests.
pub(crate) struct Unfinished {
    servers: Arc<Servers>,
    recovery: Arc<AmnesiaRecovery>,
    state: Mutex<VotesState>,
}

#[derive(Default)]
struct VotesState {
    votes: HashMap<OwnerId, LateVotes>,
    /// The last yield of each claim, and until when it is waited for.
    yields: HashMap<OwnerId, (Instant, Asked<u8>)>,
    answers: Vec<(Instant, BoxFuture<'static, ()>)>,
    /// Whether a task polls the requests.
    is_seen_to: bool,
}

struct LateVotes {
    /// The servers that have not voted for the claim.
    missing: Vec<usize>,
    until: Instant,
    pending: Asked<VoteReply>,
    request: Arc<Request>,
    again: usize,
    /// Whether the servers without an answer were asked anew.
    is_asked_anew: bool,
}

impl Unfinished {
    pub(crate) fn new(servers: Arc<Servers>, recovery: Arc<AmnesiaRecovery>) -> Arc<Self> {
        Arc::new(Self { servers, recovery, state: Mutex::default() })
    }

    /// Goes on collecting the votes of the `missing` servers: the `pending` votes, and the votes that were `refused`,
    /// each with the counter that the server told. A server refuses while another claim gives its vote back, or after
    /// another claim has asked first with a newer token.
    pub(crate) fn collect_votes(
        self: &Arc<Self>,
        claim: &Claim,
        request: Arc<Request>,
        missing: Vec<usize>,
        pending: Asked<VoteReply>,
        refused: impl IntoIterator<Item = (usize, u64)>,
    ) {
        let until = Instant::now() + self.servers.patience();
        let mut late =
            LateVotes { missing, until, pending, request, again: MOST_AGAIN, is_asked_anew: false };
        for (index, counter) in refused {
            late.ask_again(index, counter, &self.servers);
        }
        // Requests that were not sent yet go over the connections of the caller, as the others did.
        if late.is_open(&mut Context::from_waker(Waker::noop()), self, Instant::now()) {
            self.add(|state| state.votes.insert(claim.owner(), late));
        }
    }

    /// Asks the `missing` servers for their votes for a hold, unless the hold is ending.
    pub(crate) fn regain_votes(self: &Arc<Self>, claim: &Claim, request: Request, missing: Vec<usize>) {
        let mut late = LateVotes {
            missing: missing.clone(),
            until: Instant::now() + self.servers.patience(),
            pending: Asked::new(),
            request: Arc::new(request),
            again: MOST_AGAIN,
            is_asked_anew: false,
        };
        for index in missing {
            late.ask_again(index, 0, &self.servers);
        }
        self.add(|state| {
            // `stop_votes` notes the end before it looks for requests.
            if token_of(claim).is_some() {
                state.votes.insert(claim.owner(), late);
            }
        });
    }

    /// Makes sure that no request for a vote or a place is sent any more, so that the end of the claim is the last.
    /// Returns the servers whose votes were still being asked for.
    pub(crate) fn stop_votes(&self, claim: &Claim) -> Vec<usize> {
        note_end(claim);
        let mut state = self.state.lock();
        let (late, yielding) = (state.votes.remove(&claim.owner()), state.yields.remove(&claim.owner()));
        drop(state);
        yielding.into_iter().for_each(|(_, mut pending)| settle(&mut pending));
        late.map_or_else(Vec::new, |mut late| {
            // A request that was answered is no longer open; a request that is dropped without an answer is.
            settle(&mut late.pending);
            late.missing
        })
    }

    /// Hears the last answers to a yield, until the claim ends. An earlier yield is given up.
    pub(crate) fn hear_yield(self: &Arc<Self>, claim: &Claim, mut pending: Asked<u8>) {
        settle(&mut pending);
        if !pending.is_empty() {
            let until = Instant::now() + self.servers.patience();
            self.add(|state| state.yields.insert(claim.owner(), (until, pending)));
        }
    }

    pub(crate) fn hear<T: Send + 'static>(self: &Arc<Self>, mut pending: Asked<T>) {
        settle(&mut pending);
        if !pending.is_empty() {
            let until = Instant::now() + self.servers.patience();
            let heard = Box::pin(poll_fn(move |context| pending.drain(context)));
            self.add(|state| state.answers.push((until, heard)));
        }
    }

    fn add<T>(self: &Arc<Self>, add: impl FnOnce(&mut VotesState) -> T) {
        let mut state = self.state.lock();
        add(&mut state);
        if !std::mem::replace(&mut state.is_seen_to, true) {
            self.servers.runtime.spawn(Arc::clone(self).see_to_it());
        }
    }

    async fn see_to_it(self: Arc<Self>) {
        let every = LOOK.min(self.servers.patience() / 8);
        loop {
            time::sleep(every).await;
            let mut next = pin!(time::sleep(every));
            let done = poll_fn(|context| match self.state.lock().look(context, &self) {
                true => Poll::Ready(true),
                false => next.as_mut().poll(context).map(|()| false),
            });
            if done.await {
                return;
            }
        }
    }
}

/// Sends the requests that were not sent yet, over the connections of the caller, and drops the answers that have come.
fn settle<T>(pending: &mut Asked<T>) {
    let _ = pending.drain(&mut Context::from_waker(Waker::noop()));
}

impl VotesState {
    /// Takes the answers that have come, and gives up the requests that are late. Returns whether nothing is under way
    /// any more.
    fn look(&mut self, context: &mut Context<'_>, of: &Unfinished) -> bool {
        let now = Instant::now();
        self.votes.retain(|_, late| late.is_open(context, of, now));
        self.answers.retain_mut(|(until, heard)| heard.as_mut().poll(context).is_pending() && now < *until);
        self.yields.retain(|_, (until, pending)| pending.drain(context).is_pending() && now < *until);
        self.is_seen_to = !(self.votes.is_empty() && self.yields.is_empty() && self.answers.is_empty());
        !self.is_seen_to
    }
}

impl LateVotes {
    fn is_open(&mut self, context: &mut Context<'_>, of: &Unfinished, now: Instant) -> bool {
        loop {
            match self.pending.poll_next_unpin(context) {
                Poll::Ready(Some((index, Ok(Response { value, .. })))) => match value {
                    VoteReply::Granted(_) => self.missing.retain(|missing| *missing != index),
                    VoteReply::Forgot(mark) => of.recovery.notice(index, &mark),
                    refused => {
                        if let Some(counter) = refused.refusal() {
                            self.ask_again(index, counter, &of.servers);
                        }
                    }
                },
                Poll::Ready(Some((_, Err(_)))) => {}
                Poll::Ready(None) => return false,
                Poll::Pending if now < self.until => return true,
                Poll::Pending if self.is_asked_anew => return false,
                Poll::Pending => self.ask_anew(&of.servers),
            }
        }
    }

    /// Asks the missing servers again, over connections that do not need the caller's runtime. The threads of that
    /// runtime may be computing, so that nobody hears an answer that has come.
    fn ask_anew(&mut self, servers: &Servers) {
        self.is_asked_anew = true;
        self.pending = Asked::new();
        for index in self.missing.clone() {
            self.ask_again(index, 0, servers);
        }
    }

    fn ask_again(&mut self, index: usize, counter: u64, servers: &Servers) {
        if self.again > 0 {
            self.again -= 1;
            let voter = Arc::clone(&servers.voters[index]);
            // Each of these requests has a limit of its own.
            self.until = Instant::now() + 2 * servers.patience();
            // Another claim needs a moment to give its vote back.
            let pause = if counter == 0 { servers.patience() / 16 } else { Duration::ZERO };
            self.pending.push(indexed(index, voter.claim_again(self.request.of_holder(counter), pause)));
        }
    }
}
