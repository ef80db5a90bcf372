//! Acquires a lock by collecting votes from a majority of the servers.
//!
//! 1. `on_busy` decides whether the claim joins the queues or gives up if the key is busy.
//! 2. Each round proposes a token, and requests every server's vote for it. Until a claim has a majority, a server only
//!    votes for a token that is newer than any it has seen, so tokens increase from one holder to the next.
//! 3. [`Tally`] turns the votes into a [`Decision`]. After `Held`, `stragglers.rs` collects the remaining votes. After
//!    `StaleToken`, the next round proposes a larger token.
//! 4. After `Busy`, a waiting claim yields: it releases its votes but stays queued. A claim that gives up is cleaned up
//!    by the caller. If several such claims split the votes, the one with the smallest owner ID retries while the
//!    others back off, so that one of them can win.

use std::{
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt};
use lock_core::{
    Error, ErrorKind, FencingToken, Result,
    backend::{AcquireReply, BootInstant, Claim, Effect, restart_timeout, with_timeout},
    movable::Marker,
};
use lock_redis_common::{Names, RESERVATION, Response, no_ttl_error};
use rand::RngExt;
use tokio::time::{self, Instant, Sleep};

use crate::{
    client::{
        fan_out::{FanOut, indexed},
        voter::Voter,
    },
    protocol::{
        args::{OnBusy, VoteArgs, member_suffix},
        names::lock_and_queue,
        scripts::{Reply, Request, VoteReply, YIELD, now},
    },
    store::{
        RedlockStore,
        claim_state::{QueuePosition, record_grant, record_proposal},
        tally::{Decision, Tally, Vote},
    },
};

/// The largest token that a script can compare exactly: microseconds until the year 2255.
const MAX_TOKEN: u64 = (1 << 53) - 1;

/// The minimum pause before retrying a split vote. A claim that gives up also waits at least this long for the
/// remaining responses.
const MIN_ROUND: Duration = Duration::from_millis(1);

/// The maximum delay before a claim that isn't queued retries after losing a split vote.
const MAX_BACKOFF: Duration = Duration::from_millis(100);

impl RedlockStore {
    /// Runs voting rounds until the claim holds the key, is queued, or has to give up.
    pub(super) async fn acquire_votes(&self, claim: &Claim) -> Result<AcquireReply> {
        let names = self.names(claim.key());
        let started = BootInstant::now();
        let owner = claim.owner().to_string();
        let mut effect = Effect::None;
        let on_busy = self.on_busy(claim);
        let mut next_pause = None;
        loop {
            let token = self.propose_token()?;
            record_proposal(claim, token);
            let (decision, tally) = self.run_round(claim, &names, token, on_busy).await;
            self.max_token.fetch_max(tally.max_token, Ordering::Relaxed);
            effect = effect.and(tally.effect());
            restart_timeout();
            match decision {
                Decision::Held => {
                    record_grant(claim, token);
                    return Ok(AcquireReply::Granted { token: FencingToken::new(token), ttl: claim.ttl() });
                }
                // The claim can keep its owner ID, because no cleanup was sent. A server that voted for the smaller
                // token also votes for the larger one.
                Decision::StaleToken => {}
                Decision::Busy => {
                    if let OnBusy::Wait { is_notifiable, .. } = on_busy
                        && let Some(ticket) = tally.ticket()
                    {
                        let position = QueuePosition { ticket, is_notifiable };
                        return Ok(self.wait_in_queue(claim, &names, position, token, &tally, started).await);
                    }
                    if !self.retry_split_vote(&tally, &owner, started, &mut next_pause).await {
                        return Ok(AcquireReply::Busy { free_in: retry_delay(claim, &tally), effect });
                    }
                }
                Decision::NotOpen => {
                    let marker =
                        self.agreed_marker(claim).await.map_err(|error| error.with_effect(effect))?;
                    return Ok(AcquireReply::NotOpen { marker, effect });
                }
                Decision::Unavailable => {
                    return Err(self
                        .servers
                        .unavailable(tally.data_lost, tally.into_failures())
                        .with_effect(effect));
                }
            }
        }
    }

    /// Returns a token larger than every token this store has seen. The token starts from the clock, so it is usually
    /// larger than the tokens of other clients too.
    fn propose_token(&self) -> Result<u64> {
        let clock = now();
        let mut last = self.max_token.load(Ordering::Relaxed);
        loop {
            let token = clock.max(last + 1);
            if token > MAX_TOKEN {
                let message = "cannot issue a fencing token: a counter on the servers or this machine's \
                               clock is past the year 2255";
                return Err(Error::new(ErrorKind::UnsafeConfig, message));
            }
            match self.max_token.compare_exchange_weak(last, token, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return Ok(token),
                Err(newer) => last = newer,
            }
        }
    }

    /// Requests every server's vote for `token`, and counts the responses until the round is decided.
    async fn run_round(
        &self,
        claim: &Claim,
        names: &Names,
        token: u64,
        on_busy: OnBusy,
    ) -> (Decision, Tally) {
        let mut round = VoteRound::start(self, claim, names, token, on_busy);
        let decision = with_timeout(self.servers.server_timeout(), round.decide().map(Ok)).await;
        let decision = decision.unwrap_or_else(|timeout| round.on_timeout(&timeout));
        if decision == Decision::Held {
            self.stragglers.collect_votes(claim, round.request, round.missing, round.pending, round.rejected);
        } else if !round.pending.is_empty() {
            self.recovery.check_for_loss();
        }
        (decision, round.tally)
    }

    /// Records the claim's queue position, and yields any votes that it got for `token`.
    async fn wait_in_queue(
        &self,
        claim: &Claim,
        names: &Names,
        position: QueuePosition,
        token: u64,
        tally: &Tally,
        started: BootInstant,
    ) -> AcquireReply {
        let ticket = position.record(claim);
        if tally.may_have_votes() {
            self.yield_votes(claim, names, position.is_notifiable, ticket, token).await;
        }
        AcquireReply::Queued { free_in: self.next_poll_in(claim, tally, position.is_notifiable, started) }
    }

    /// Returns whether to run another round, because the claim wins the tie-break and has time left. In that case, this
    /// first sleeps so that the other claims can release their votes.
    async fn retry_split_vote(
        &self,
        tally: &Tally,
        owner: &str,
        started: BootInstant,
        next_pause: &mut Option<Duration>,
    ) -> bool {
        let elapsed = BootInstant::now().since(started);
        let pause = next_pause.unwrap_or(elapsed.max(MIN_ROUND));
        let should_retry = tally.wins_tie_break(owner) && elapsed + pause < self.servers.request_timeout / 2;
        if should_retry {
            time::sleep(pause).await;
            // Back off exponentially, to avoid flooding the servers if another claim's client has crashed.
            *next_pause = Some((2 * pause).min(pause.max(self.servers.request_timeout / 16)));
        }
        should_retry
    }

    pub(super) fn vote_request(&self, claim: &Claim, names: &Names, token: u64, on_busy: OnBusy) -> Request {
        let args = VoteArgs {
            names,
            metadata: &self.servers.names.metadata,
            owner: claim.owner(),
            ttl: claim.ttl(),
            on_busy,
            token,
            slot: claim.slot(),
            channel: &self.servers.channel,
        };
        args.to_request()
    }

    /// Interprets the reply of the server at `index`, and reports a data loss to the recovery.
    fn to_vote(&self, index: usize, reply: Reply<VoteReply>, claim: &Claim, proposed: u64) -> Vote {
        let server = self.servers.voters[index].server();
        match reply.map(|response| response.value) {
            Err(error) => {
                self.recovery.report_failure(&error);
                Vote::Failed(error)
            }
            Ok(VoteReply::Granted(token)) if token == proposed => Vote::Granted,
            Ok(VoteReply::Granted(token) | VoteReply::Stale(token)) => Vote::Stale(token),
            Ok(VoteReply::Busy { left, owner, is_next, ticket }) => {
                if left < 0
                    && let Some(error) = no_ttl_error(claim, self.names(claim.key()).lock())
                {
                    return Vote::Failed(error.with_server(server));
                }
                let free_in = u64::try_from(left).map_or(claim.ttl(), Duration::from_millis);
                Vote::Busy { free_in, owner, is_next, ticket }
            }
            Ok(VoteReply::Closed) => Vote::NotOpen,
            Ok(VoteReply::Foreign) => {
                let message = "another application stores its own data under this lock's Redis key; choose a \
                               different prefix";
                Vote::Failed(
                    Error::new(ErrorKind::UnsafeConfig, message).with_server(server).without_effect(),
                )
            }
            Ok(VoteReply::DataLost(loss_id)) => {
                self.recovery.report_loss(index, &loss_id);
                Vote::DataLost
            }
        }
    }

    /// Releases the votes of a claim that has no majority, so that the first waiter can get them. The claim stays
    /// queued with `ticket`.
    async fn yield_votes(&self, claim: &Claim, names: &Names, is_notifiable: bool, ticket: u64, token: u64) {
        let arguments = vec![
            claim.owner().to_string(),
            member_suffix(&self.servers.channel, is_notifiable).to_owned(),
            ticket.to_string(),
            claim.ttl().as_millis().to_string(),
            token.to_string(),
        ];
        let request = Arc::new(Request { script: &YIELD, keys: lock_and_queue(names), arguments });
        let yield_vote =
            |voter: &Arc<Voter>| Arc::clone(voter).yield_vote(claim.begun(), Arc::clone(&request));
        let pending =
            self.contacted_servers(claim).map(|(index, voter)| indexed(index, yield_vote(voter))).collect();
        let confirms = |_: &Response<u8>| Some(true);
        // If this fails, the vote either expires or is granted to this claim again.
        let _ = self
            .servers
            .majority_of(pending, confirms, |pending| self.stragglers.finish_yield(claim, pending))
            .await;
    }

    /// Reads the agreed marker of the claim's slot. This also updates the servers that lag behind.
    async fn agreed_marker(&self, claim: &Claim) -> Result<Option<Marker>> {
        let slot = claim.slot().expect("only a claim with a slot can find it closed");
        // Boxed, because this is rare and would make the future of every acquire larger.
        Box::pin(self.markers.read(slot.slot())).await
    }
}

/// Returns how long a rejected claim that isn't queued should wait before its next attempt.
fn retry_delay(claim: &Claim, tally: &Tally) -> Duration {
    let random_backoff = || MAX_BACKOFF.mul_f64(rand::rng().random_range(0.0..=1.0));
    let free_in = tally.free_in().unwrap_or_else(random_backoff);
    // A waiter that isn't queued gets no notification, so it retries soon and may be queued then.
    if claim.waits() { free_in.min(RESERVATION) } else { free_in }
}

/// How far a round has progressed. Entering a later phase shortens its deadline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Fewer than a majority of the servers have voted.
    AwaitingQuorum,
    /// A majority has voted, but the outcome depends on the other servers.
    Undecided,
    /// The key is busy, and the round only waits to learn whether the other servers voted for the claim.
    Decided,
}

/// One attempt to get a majority of the votes for one token.
struct VoteRound<'a> {
    store: &'a RedlockStore,
    claim: &'a Claim,
    token: u64,
    /// Whether the claim gives up if the key is busy, instead of joining the queues.
    gives_up: bool,
    started: Instant,
    phase: Phase,
    tally: Tally,
    request: Arc<Request>,
    pending: FanOut<VoteReply>,
    /// The servers that have not voted for the claim.
    missing: Vec<usize>,
    /// The servers that rejected the claim, each with its [`VoteReply::retry_counter`].
    rejected: Vec<(usize, u64)>,
}

impl<'a> VoteRound<'a> {
    /// Creates a request for each server that isn't skipped. The requests are sent when `pending` is first polled.
    fn start(store: &'a RedlockStore, claim: &'a Claim, names: &Names, token: u64, on_busy: OnBusy) -> Self {
        let servers = &store.servers;
        let started = Instant::now();
        let mut tally = Tally::of(servers.voters.len());
        let pending = FanOut::new();
        let request = Arc::new(store.vote_request(claim, names, token, on_busy));
        for ((index, voter), is_selected) in servers.enumerated().zip(servers.select_servers()) {
            if is_selected {
                pending.push(indexed(index, voter.request_vote(&request)));
            } else {
                tally.skip(index, voter.skipped_error());
            }
        }
        Self {
            store,
            claim,
            token,
            gives_up: matches!(on_busy, OnBusy::GiveUp),
            started,
            phase: Phase::AwaitingQuorum,
            tally,
            request,
            pending,
            missing: (0..servers.voters.len()).collect(),
            rejected: Vec::new(),
        }
    }

    /// Counts responses until the round is decided. The caller must apply a timeout.
    async fn decide(&mut self) -> Decision {
        let mut grace_period = pin!(time::sleep(self.claim.ttl()));
        loop {
            if self.tally.decided() == Some(Decision::Unavailable) {
                self.retry_skipped();
            }
            let decision = self.tally.decided();
            if let Some(decision) = decision
                && self.can_finish(decision)
            {
                return decision;
            }
            self.shorten_deadline(decision, grace_period.as_mut());
            tokio::select! {
                biased;
                Some((index, reply)) = self.pending.next() => self.on_response(index, reply),
                () = &mut grace_period, if self.tally.has_quorum() => return self.tally.decide_without_pending(),
                else => return self.tally.decide_without_pending(),
            }
        }
    }

    /// Contacts the skipped servers after all. Too many others have failed, and these may have recovered.
    fn retry_skipped(&mut self) {
        for index in self.tally.take_skipped() {
            self.pending.push(indexed(index, self.store.servers.voters[index].request_vote(&self.request)));
        }
    }

    /// Returns whether the round can finish with `decision` now.
    ///
    /// After `Busy`, the remaining responses still matter, because an overlooked vote would block other claims. A claim
    /// that gives up and already has a vote doesn't need them, because its cleanup releases all votes anyway.
    fn can_finish(&self, decision: Decision) -> bool {
        decision != Decision::Busy || self.tally.is_complete() || self.gives_up && self.tally.granted > 0
    }

    /// Shortens the timeout when the round enters a new phase, so that one slow server doesn't delay every acquire.
    fn shorten_deadline(&mut self, decision: Option<Decision>, timeout: Pin<&mut Sleep>) {
        let phase = match decision {
            Some(_) => Phase::Decided,
            None if self.tally.has_quorum() => Phase::Undecided,
            None => Phase::AwaitingQuorum,
        };
        if phase <= self.phase {
            return;
        }
        self.phase = phase;
        let elapsed = self.started.elapsed();
        let remaining = if phase == Phase::Decided && self.gives_up {
            // This is usually enough for all servers to respond, which makes a cleanup unnecessary.
            elapsed.max(MIN_ROUND)
        } else {
            self.store.servers.grace_period(elapsed)
        };
        let deadline = (Instant::now() + remaining).min(timeout.deadline());
        timeout.reset(deadline);
    }

    fn on_response(&mut self, index: usize, reply: Reply<VoteReply>) {
        if let Ok(Response { value, repeated }) = &reply {
            self.tally.may_be_delayed |= repeated;
            self.rejected.extend(value.retry_counter().map(|counter| (index, counter)));
        }
        let vote = self.store.to_vote(index, reply, self.claim, self.token);
        if matches!(vote, Vote::Granted) {
            self.missing.retain(|missing| *missing != index);
        }
        self.tally.count(vote);
    }

    /// Decides without the pending servers. They count as failed unless there is a quorum.
    fn on_timeout(&mut self, timeout: &Error) -> Decision {
        if !self.tally.has_quorum() {
            (0..self.pending.len()).for_each(|_| self.tally.count(Vote::Failed(timeout.clone())));
        }
        self.tally.decide_without_pending()
    }
}
