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
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::StreamExt;
use lock_core::{
    Error, ErrorKind, FencingToken, Result,
    backend::{AcquireReply, BootInstant, Claim, Effect},
    movable::Marker,
};
use lock_redis::{Names, RESERVATION, Response, no_ttl_error};
use rand::RngExt;
use tokio::time;

use crate::{
    client::{
        fan_out::{FanOut, indexed},
        voter::Voter,
    },
    protocol::{
        names::{lock_and_queue, register_of},
        scripts::{ACQUIRE, OnBusy, Reply, Request, VoteReply, YIELD, now},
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
        let mut round = None;
        loop {
            let token = self.propose_token()?;
            record_proposal(claim, token);
            let (decision, tally) = self.poll(claim, &names, token, on_busy).await;
            self.max_token.fetch_max(tally.max_token, Ordering::Relaxed);
            effect = effect.and(tally.effect());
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
                        let ticket = QueuePosition { ticket, is_notifiable }.keep(claim);
                        if tally.may_have_votes() {
                            self.yield_votes(claim, &names, is_notifiable, ticket, token).await;
                        }
                        return Ok(AcquireReply::Queued {
                            free_in: self.next_poll_in(claim, &tally, is_notifiable, started),
                        });
                    }
                    let elapsed = BootInstant::now().since(started);
                    let pause = round.unwrap_or(elapsed.max(MIN_ROUND));
                    if tally.wins_tie_break(&owner) && elapsed + pause < self.servers.request_timeout / 2 {
                        // The other claims give way meanwhile. The pause grows, so that the servers are not asked all
                        // the time if the client of another claim is gone.
                        time::sleep(pause).await;
                        round = Some((2 * pause).min(pause.max(self.servers.request_timeout / 16)));
                        continue;
                    }
                    let pause = || MAX_BACKOFF.mul_f64(rand::rng().random_range(0.0..=1.0));
                    let mut free_in = tally.free_in().unwrap_or_else(pause);
                    if claim.waits() {
                        // Nobody tells a waiter without a place of its turn. It may have a place at the next look.
                        free_in = free_in.min(RESERVATION);
                    }
                    return Ok(AcquireReply::Busy { free_in, effect });
                }
                Decision::NotOpen => {
                    let marker =
                        self.agreed_marker(claim).await.map_err(|error| error.with_effect(effect))?;
                    return Ok(AcquireReply::NotOpen { marker, effect });
                }
                Decision::Unavailable => {
                    return Err(self
                        .servers
                        .unavailable(tally.data_lost, tally.failures)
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

    async fn poll(&self, claim: &Claim, names: &Names, token: u64, on_busy: OnBusy) -> (Decision, Tally) {
        let (started, server_timeout) = (time::Instant::now(), self.servers.server_timeout());
        let mut tally = Tally::of(self.servers.voters.len());
        let mut pending = FanOut::<VoteReply>::new();
        let request = Arc::new(self.vote_request(claim, names, token, on_busy));
        let mut skipped = Vec::new();
        for ((index, voter), worth) in self.servers.enumerated().zip(self.servers.select_servers()) {
            if worth {
                pending.push(indexed(index, voter.request_vote(&request)));
            } else {
                tally.count(Vote::Failed(voter.skipped_error()));
                skipped.push((index, voter));
            }
        }
        pending.wake_after(self.servers.majority() - skipped.len());
        let mut request_timeout = pin!(time::sleep_until(started + server_timeout));
        let goes = matches!(on_busy, OnBusy::GiveUp);
        let mut missing: Vec<_> = (0..self.servers.voters.len()).collect();
        let (mut hurry, mut refusing) = (0, Vec::new());
        let decision = loop {
            if tally.decided() == Some(Decision::Unavailable) && !request_timeout.is_elapsed() {
                // Others have failed now, and the skipped servers may be back.
                tally.failures.drain(..skipped.len());
                skipped
                    .drain(..)
                    .for_each(|(index, voter)| pending.push(indexed(index, voter.request_vote(&request))));
            }
            let decided = tally.decided();
            // After `Busy` the remaining answers still matter, since a vote that goes unnoticed would block other
            // claims. A claim that goes and has votes need not hear them: its undo gives back every vote in any case.
            let is_over = |decision: &Decision| {
                *decision != Decision::Busy || tally.is_complete() || goes && tally.granted > 0
            };
            if let Some(decision) = decided.filter(is_over) {
                break decision;
            }
            // Once a majority has voted, the other servers get a few times as long as that took, so that a slow server
            // does not slow down every acquire. Once the decision is certain, a claim that goes waits only as long
            // again. By then all servers have usually answered, which spares them the undo.
            let hurries = u8::from(tally.has_quorum()) + u8::from(decided.is_some());
            if hurries > hurry {
                hurry = hurries;
                let elapsed = started.elapsed();
                let grace_period = match decided {
                    Some(_) if goes => elapsed.max(MIN_ROUND),
                    _ => self.servers.grace_period(elapsed),
                };
                let until = (time::Instant::now() + grace_period).min(request_timeout.deadline());
                request_timeout.as_mut().reset(until);
            }
            tokio::select! {
                biased;
                Some((index, reply)) = pending.next() => {
                    if let Ok(Response { value, repeated }) = &reply {
                        tally.may_be_delayed |= repeated;
                        refusing.extend(value.retry_counter().map(|counter| (index, counter)));
                    }
                    let vote = self.to_vote(index, reply, claim, token);
                    if matches!(vote, Vote::Granted) {
                        missing.retain(|missing| *missing != index);
                    }
                    tally.count(vote);
                }
                () = &mut request_timeout => {
                    if tally.has_quorum() {
                        break tally.decide_without_pending();
                    }
                    (0..pending.len()).for_each(|_| tally.count(Vote::Failed(Error::no_response(server_timeout))));
                }
            }
        };
        if decision == Decision::Held {
            self.stragglers.collect_votes(claim, request, missing, pending, refusing);
        } else if !pending.is_empty() {
            self.recovery.check_for_loss();
        }
        (decision, tally)
    }

    pub(super) fn vote_request(&self, claim: &Claim, names: &Names, token: u64, on_busy: OnBusy) -> Request {
        let mut arguments = vec![
            claim.owner().to_string(),
            claim.ttl().as_millis().to_string(),
            on_busy.word().to_owned(),
            names.fence().to_owned(),
            token.to_string(),
        ];
        if let Some(slot) = claim.slot() {
            arguments.extend([slot.epoch().to_string(), register_of(slot.slot())]);
        }
        if let OnBusy::Wait { ticket, is_notifiable } = on_busy {
            arguments.resize(7, String::new());
            arguments.extend([
                self.member_suffix(is_notifiable).to_owned(),
                ticket.unwrap_or_else(now).to_string(),
            ]);
        }
        let metadata = self.servers.names.metadata.clone();
        let keys = vec![names.lock().to_owned(), metadata, names.queue().to_owned()];
        Request { script: &ACQUIRE, keys, arguments }
    }

    /// Interprets the reply of the server at `index`, and reports a data loss to the recovery.
    fn to_vote(&self, index: usize, reply: Reply<VoteReply>, claim: &Claim, proposed: u64) -> Vote {
        let server = self.servers.voters[index].server();
        match reply.map(|response| response.value) {
            Err(error) => Vote::Failed(error),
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
            self.member_suffix(is_notifiable).to_owned(),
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
