//! The Redlock algorithm. Each operation is sent to all servers concurrently.
//!
//! Each server has one vote per key, and a claim holds its key when a majority of the servers votes for it. A server
//! votes atomically, in `acquire.lua`, and any two majorities share a server. Two claims therefore never have a
//! majority at the same time.
//!
//! A local handoff starts a release and then an acquire, without waiting for a response in between. Each server
//! normally receives both on one connection, and executes them in that order even if they are batched. Only speed
//! depends on that order: a server that sees the acquire first queues the claim, as it would for any other client.

pub(crate) mod acquire;
pub(crate) mod claim_state;
pub(crate) mod cleanup_acks;
pub(crate) mod missing_votes;
pub(crate) mod release;
pub(crate) mod renew;
pub(crate) mod stragglers;
pub(crate) mod tally;
pub(crate) mod wait;

use std::{
    fmt,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, TryFutureExt, future::join_all};
use lock_core::{
    Capabilities, Error, ErrorKind, FencingToken, Key, Options, Result, Scope, TokenOrder, Waiting,
    backend::{
        AcquireReply, BootInstant, Claim, Effect, Inspect, LeaseStore, ReleaseListener, Released, Renewal,
        WaitingStore,
    },
    movable::Marker,
};
use lock_redis::{INSPECT, Names, RESERVATION, Reservations, Response, Subscriber, Target, no_ttl_error};
use rand::RngExt;
use redis::Value;
use tokio::time;

use crate::{
    client::{
        Servers,
        fan_out::{FanOut, indexed},
        recovery::{DataLossRecovery, ReadSlotState},
        voter::Voter,
    },
    protocol::{
        names::{RedlockNames, lock_and_queue},
        scripts::{FREED, OnBusy, Reply, Request, VoteReply, YIELD, now},
    },
    store::{
        claim_state::{QueuePosition, is_ending, last_proposed_token, record_grant, record_proposal},
        cleanup_acks::CleanupAcks,
        missing_votes::MissingVotes,
        release::{NEVER_VOTED, ReleaseTally},
        stragglers::Stragglers,
        tally::{Decision, Tally, Vote},
        wait::MajorityListener,
    },
};

/// The largest token that a script can compare exactly: microseconds until the year 2255.
const MAX_TOKEN: u64 = (1 << 53) - 1;

/// The minimum pause before retrying a split vote. A claim that gives up also waits at least this long for the
/// remaining responses.
const MIN_ROUND: Duration = Duration::from_millis(1);

/// The maximum delay before a claim that isn't queued retries after losing a split vote.
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// Stores each lock as a key on a majority of several Redis servers. Applications use it through
/// [`RedlockLocker`](crate::RedlockLocker).
pub struct RedlockStore {
    pub(crate) servers: Arc<Servers>,
    pub(crate) recovery: Arc<DataLossRecovery>,
    pub(crate) markers: crate::movable::Markers,
    /// The largest token that this store has seen or proposed.
    max_token: AtomicU64,
    pub(crate) stragglers: Arc<Stragglers>,
    pub(crate) missing_votes: Arc<MissingVotes>,
    cleanup_acks: CleanupAcks,
    pub(crate) reservations: Reservations<Servers>,
    pub(crate) subscribers: Vec<Subscriber>,
}

impl RedlockStore {
    pub(crate) async fn connect(
        targets: Vec<Target>,
        names: RedlockNames,
        options: &Options,
        read_slot_state: Option<ReadSlotState>,
    ) -> Result<Self> {
        if !targets.iter().all(Target::is_one_server) {
            let message = "each Redlock target must be a single server, because a Sentinel or cluster \
                           failover can lose votes";
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        let targets: Vec<_> = targets.into_iter().map(Arc::new).collect();
        let servers = Arc::new(Servers::connect(targets.clone(), names, options).await?);
        let recovery = Arc::new(DataLossRecovery::new(Arc::clone(&servers), read_slot_state));
        // Recovery writes to the servers, and is only needed to acquire locks.
        if !options.is_inspect_only()
            && let Err(error) = recovery.run(false).await
        {
            // Slow servers may be connected by now, and a new set needs all of its servers.
            if !error.is_transient() {
                return Err(error);
            }
            recovery.run(true).await?;
        }
        Ok(Self {
            markers: crate::movable::Markers::new(&servers, &recovery),
            max_token: AtomicU64::default(),
            stragglers: Stragglers::new(Arc::clone(&servers), Arc::clone(&recovery)),
            missing_votes: Arc::default(),
            cleanup_acks: CleanupAcks::default(),
            reservations: Reservations::new(Arc::clone(&servers), servers.runtime.clone()),
            subscribers: targets
                .into_iter()
                .map(|target| {
                    Subscriber::new(
                        target,
                        servers.channel.clone(),
                        servers.request_timeout,
                        &servers.runtime,
                    )
                })
                .collect(),
            recovery,
            servers,
        })
    }

    pub(crate) fn names(&self, key: &Key) -> Names {
        self.servers.names.of(key)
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

    /// Returns an upper bound for the tokens that a claim has proposed. The store's largest token would always be safe,
    /// but it would force other claims that are in flight to retry.
    fn max_proposed_token(&self, claim: &Claim) -> u64 {
        last_proposed_token(claim).unwrap_or_else(|| self.max_token.load(Ordering::Relaxed))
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

    /// Reads the agreed marker of the claim's slot. This also updates the servers that lag behind.
    async fn agreed_marker(&self, claim: &Claim) -> Result<Option<Marker>> {
        let slot = claim.slot().expect("only a claim with a slot can find it closed");
        // Boxed, because this is rare and would make the future of every acquire larger.
        Box::pin(self.markers.read(slot.slot())).await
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

    /// Returns the servers that may have received a request for this claim.
    fn contacted_servers(&self, claim: &Claim) -> impl Iterator<Item = (usize, &Arc<Voter>)> {
        let first_sent = claim.begun();
        self.servers.enumerated().filter(move |(_, voter)| voter.may_have_received(first_sent))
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
}

impl LeaseStore for RedlockStore {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData)
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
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

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        self.renew_all(&[claim]).await.remove(0)
    }

    fn renews_at_once(&self) -> usize {
        self.servers.voters.iter().map(|voter| voter.max_renewals_per_request()).min().unwrap_or(1)
    }

    async fn renew_all(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        self.renew_votes(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let missing = self.stragglers.stop_votes(claim);
        let names = self.names(claim.key());
        let may_have_reserved = AtomicBool::new(false);
        let request = Arc::new(self.release_request(claim, &names));
        let max_token = self.max_proposed_token(claim);
        let release = |(index, voter): (usize, &Arc<Voter>)| {
            let response = Arc::clone(voter).release(claim.begun(), Arc::clone(&request), max_token);
            let recovery_if_missing = missing.contains(&index).then(|| Arc::clone(&self.recovery));
            let flag_missing_vote = move |response: Response<u8>| {
                let Some(recovery) = recovery_if_missing else { return response };
                if response.value & FREED == 0 {
                    recovery.check_for_loss();
                }
                Response { value: response.value | NEVER_VOTED, ..response }
            };
            indexed(index, response.map_ok(flag_missing_vote))
        };
        let pending = self.contacted_servers(claim).map(release).collect();
        let tally = ReleaseTally::default();
        let read = |response: &Response<u8>| {
            may_have_reserved.fetch_or(response.may_have_reserved(), Ordering::Relaxed);
            tally.count(response)
        };
        let freed = self.servers.majority_of(pending, read, |pending| self.stragglers.finish(pending)).await;
        let freed = freed.or_else(|error| tally.outcome_among_voters(self.servers.majority()).ok_or(error));
        if may_have_reserved.into_inner() {
            self.reservations.watch(&names);
        }
        Ok(if freed? { Released::Freed } else { Released::NotOwner })
    }

    fn can_hand_over(&self, _: &Key) -> bool {
        true
    }

    async fn hand_over(
        &self,
        holder: &Claim,
        next: &Claim,
        report: impl FnOnce(Result<Released>) + Send,
    ) -> Result<AcquireReply> {
        // Each future sends its requests when it is first polled.
        tokio::join!(biased; self.release(holder).map(report), self.acquire(next)).1
    }

    async fn undo(&self, claim: &Claim) -> Result<()> {
        let was_ending = is_ending(claim);
        self.stragglers.stop_votes(claim);
        let names = self.names(claim.key());
        let request = Arc::new(self.release_request(claim, &names));
        let max_token = self.max_proposed_token(claim);
        let clean_up =
            |voter: &Arc<Voter>| Arc::clone(voter).clean_up(claim.begun(), Arc::clone(&request), max_token);
        let already_acked = self.cleanup_acks.get(claim);
        let remaining = self.contacted_servers(claim).filter(|(index, _)| !already_acked.contains(index));
        let (indices, pending): (Vec<_>, Vec<_>) =
            remaining.map(|(index, voter)| (index, voter.with_timeout(clean_up(voter)))).unzip();
        let replies = join_all(pending).await;
        if replies.iter().flatten().any(|response| response.value & FREED == 0) {
            self.recovery.check_for_loss();
        }
        if was_ending || replies.iter().flatten().any(Response::may_have_reserved) {
            self.reservations.watch(&names);
        }
        let index_if_acked = |(index, response): (usize, &Result<_>)| response.is_ok().then_some(index);
        let acked: Vec<_> = indices.into_iter().zip(&replies).filter_map(index_if_acked).collect();
        let failures: Vec<_> = replies.into_iter().filter_map(Result::err).collect();
        // If a server doesn't accept a connection even on a retry, no request to it is in flight. If it has voted for
        // the claim, that vote expires with its lease.
        let is_minority = failures.len() < self.servers.majority();
        let are_unreachable =
            || !already_acked.is_empty() && failures.iter().all(|failure| failure.effect() == Effect::None);
        let is_done = failures.is_empty() || is_minority && are_unreachable();
        if !(is_done && already_acked.is_empty()) {
            self.cleanup_acks.confirm(claim, &acked, !is_done);
        }
        if is_done { Ok(()) } else { Err(self.servers.unavailable(0, failures)) }
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        let keys = vec![self.names(claim.key()).lock().to_owned()];
        let owner = claim.owner().to_string();
        let pending =
            self.servers.send::<Vec<Value>>(Request { script: &INSPECT, keys, arguments: Vec::new() });
        let is_owner = |holder: &Response<Vec<Value>>| {
            Some(matches!(holder.value.first(), Some(Value::BulkString(id)) if id == owner.as_bytes()))
        };
        // The remaining responses are not needed.
        self.servers.majority_of(pending, is_owner, drop).await
    }

    async fn write_card(&self, process: &str, client_info: &str, lifetime: Duration) -> Result<()> {
        self.put_info(self.servers.names.prefix.client_info(process), client_info, lifetime).await
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

impl WaitingStore for RedlockStore {
    fn listener(&self, key: &Key) -> impl ReleaseListener {
        MajorityListener::new(&self.subscribers, self.names(key).lock())
    }
}

impl fmt::Debug for RedlockStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedlockStore").finish_non_exhaustive()
    }
}
