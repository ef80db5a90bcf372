//! The requests of the lock, each put to all servers at once.
//!
//! Each server has one vote for each key, and a claim holds its key when a majority of the servers votes for it. A
//! server gives its vote in one step, by `acquire.lua`, and any two majorities share a server, so two claims never have
//! a majority at the same time.
//!
//! An acquire goes in rounds:
//!
//! 1. `refused` chooses what a refused claim does: wait in the queues of the servers, or go.
//! 2. `propose` chooses a token, and `poll` asks all servers to vote for the claim with that token. Until a claim has a
//!    majority, servers vote only for tokens newer than all they know, so tokens grow from hold to hold.
//! 3. [`Tally`] turns the votes into a [`Decision`]. After `Held`, [`Unfinished`] collects the remaining votes. After
//!    `Again`, the next round proposes a larger token.
//! 4. After `Busy`, a claim that waits gives its votes back and keeps its place (`yield_votes`). A claim that goes is
//!    undone by the caller. If several such claims split the votes, the claim with the smallest owner id stays and asks
//!    again while the others give way, so that one of them can win.
//!
//! `release` and `undo` first stop the collection of votes. Then they ask each server that may know of the claim, and
//! their request takes effect after every request that may still arrive there; see [`Voter::end`].
//!
//! `hand_over` starts a release and then an acquire, without waiting for a response in between. Each server normally
//! receives both on one connection, and executes them in that order even if they are batched. Only speed depends on
//! that order: a server that sees the acquire first queues the claim, as it would for any other client.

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
        fan_out::{Asked, indexed},
        recovery::{AmnesiaRecovery, Remembered},
        voter::Voter,
    },
    protocol::{
        names::{RedlockNames, of_queue},
        scripts::{FREED, Refused, Reply, Request, VoteReply, YIELD, now},
    },
    store::{
        claim_state::{Place, is_ending, last_token_of, note_hold, note_proposal},
        cleanup_acks::Undone,
        missing_votes::Lacking,
        release::{NEVER_VOTED, ReleaseCount},
        stragglers::Unfinished,
        tally::{Decision, Tally, Vote},
        wait::MajorityListener,
    },
};

/// The largest token that a script can compare exactly: microseconds until the year 2255.
const MAX_TOKEN: u64 = (1 << 53) - 1;

/// The shortest pause before a claim asks again while others give way, and the least time for which a claim that goes
/// waits for the remaining answers.
const SHORTEST_ROUND: Duration = Duration::from_millis(1);

/// The longest time until a claim without a place in the queues looks again after the votes were split.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// Stores each lock as a key on a majority of several Redis servers. Applications use it through
/// [`RedlockLocker`](crate::RedlockLocker).
pub struct RedlockStore {
    pub(crate) servers: Arc<Servers>,
    pub(crate) recovery: Arc<AmnesiaRecovery>,
    pub(crate) markers: crate::movable::Markers,
    /// The largest token that this store has seen or proposed.
    newest: AtomicU64,
    pub(crate) unfinished: Arc<Unfinished>,
    pub(crate) lacking: Arc<Lacking>,
    undone: Undone,
    pub(crate) reservations: Reservations<Servers>,
    pub(crate) notices: Vec<Subscriber>,
}

impl RedlockStore {
    pub(crate) async fn connect(
        targets: Vec<Target>,
        names: RedlockNames,
        options: &Options,
        remembered: Option<Remembered>,
    ) -> Result<Self> {
        if !targets.iter().all(Target::is_one_server) {
            let message = "each Redlock target must be a single server, because a Sentinel or cluster \
                           failover can lose votes";
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        let targets: Vec<_> = targets.into_iter().map(Arc::new).collect();
        let servers = Arc::new(Servers::connect(targets.clone(), names, options).await?);
        let recovery = Arc::new(AmnesiaRecovery::new(Arc::clone(&servers), remembered));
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
            newest: AtomicU64::default(),
            unfinished: Unfinished::new(Arc::clone(&servers), Arc::clone(&recovery)),
            lacking: Arc::default(),
            undone: Undone::default(),
            reservations: Reservations::new(Arc::clone(&servers), servers.runtime.clone()),
            notices: targets
                .into_iter()
                .map(|target| {
                    Subscriber::new(target, servers.channel.clone(), servers.limit, &servers.runtime)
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
    fn propose(&self) -> Result<u64> {
        let clock = now();
        let mut last = self.newest.load(Ordering::Relaxed);
        loop {
            let token = clock.max(last + 1);
            if token > MAX_TOKEN {
                let message = "cannot issue a fencing token: a counter on the servers or this machine's \
                               clock is past the year 2255";
                return Err(Error::new(ErrorKind::UnsafeConfig, message));
            }
            match self.newest.compare_exchange_weak(last, token, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return Ok(token),
                Err(newer) => last = newer,
            }
        }
    }

    /// Returns a token that is no older than any that a claim has proposed. The newest of all would do, but would have
    /// other claims on the way ask again.
    fn newest_of(&self, claim: &Claim) -> u64 {
        last_token_of(claim).unwrap_or_else(|| self.newest.load(Ordering::Relaxed))
    }

    async fn poll(&self, claim: &Claim, names: &Names, token: u64, refused: Refused) -> (Decision, Tally) {
        let (started, patience) = (time::Instant::now(), self.servers.patience());
        let mut tally = Tally::of(self.servers.voters.len());
        let mut pending = Asked::<VoteReply>::new();
        let request = Arc::new(self.vote_request(claim, names, token, refused));
        let mut skipped = Vec::new();
        for ((index, voter), worth) in self.servers.enumerated().zip(self.servers.worth_asking()) {
            if worth {
                pending.push(indexed(index, voter.claim(&request)));
            } else {
                tally.count(Vote::Failed(voter.left_out()));
                skipped.push((index, voter));
            }
        }
        pending.need(self.servers.majority() - skipped.len());
        let mut limit = pin!(time::sleep_until(started + patience));
        let goes = matches!(refused, Refused::Goes);
        let mut missing: Vec<_> = (0..self.servers.voters.len()).collect();
        let (mut hurry, mut refusing) = (0, Vec::new());
        let decision = loop {
            if tally.decided() == Some(Decision::Unavailable) && !limit.is_elapsed() {
                // Others have failed now, and the skipped servers may be back.
                tally.failures.drain(..skipped.len());
                skipped
                    .drain(..)
                    .for_each(|(index, voter)| pending.push(indexed(index, voter.claim(&request))));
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
                let took = started.elapsed();
                let a_while = match decided {
                    Some(_) if goes => took.max(SHORTEST_ROUND),
                    _ => self.servers.a_while(took),
                };
                let until = (time::Instant::now() + a_while).min(limit.deadline());
                limit.as_mut().reset(until);
            }
            tokio::select! {
                biased;
                Some((index, reply)) = pending.next() => {
                    if let Ok(Response { value, repeated }) = &reply {
                        tally.may_be_delayed |= repeated;
                        refusing.extend(value.refusal().map(|counter| (index, counter)));
                    }
                    let vote = self.read(index, reply, claim, token);
                    if matches!(vote, Vote::Granted) {
                        missing.retain(|missing| *missing != index);
                    }
                    tally.count(vote);
                }
                () = &mut limit => {
                    if tally.has_quorum() {
                        break tally.without_the_rest();
                    }
                    (0..pending.len()).for_each(|_| tally.count(Vote::Failed(Error::no_response(patience))));
                }
            }
        };
        if decision == Decision::Held {
            self.unfinished.collect_votes(claim, request, missing, pending, refusing);
        } else if !pending.is_empty() {
            self.recovery.suspect();
        }
        (decision, tally)
    }

    /// Returns the marker that the servers agreed on for the claim's slot. The question also tells the marker to
    /// servers that lag behind.
    async fn agreed_marker(&self, claim: &Claim) -> Result<Option<Marker>> {
        let slot = claim.slot().expect("only the slot of a claim is found not to be open");
        // Boxed, because this is rare and would make the future of every acquire larger.
        Box::pin(self.markers.read(slot.slot())).await
    }

    fn read(&self, index: usize, reply: Reply<VoteReply>, claim: &Claim, proposed: u64) -> Vote {
        let server = self.servers.voters[index].server();
        match reply.map(|answer| answer.value) {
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
            Ok(VoteReply::Forgot(mark)) => {
                self.recovery.notice(index, &mark);
                Vote::Forgot
            }
        }
    }

    fn knowing(&self, claim: &Claim) -> impl Iterator<Item = (usize, &Arc<Voter>)> {
        let begun = claim.begun();
        self.servers.enumerated().filter(move |(_, voter)| voter.may_know(begun))
    }

    /// Gives back the votes of a claim that has too few, so that the first waiter can have them, and tells the servers
    /// the ticket with which the claim goes on waiting.
    async fn yield_votes(&self, claim: &Claim, names: &Names, is_told: bool, ticket: u64, token: u64) {
        let arguments = vec![
            claim.owner().to_string(),
            self.stands_as(is_told).to_owned(),
            ticket.to_string(),
            claim.ttl().as_millis().to_string(),
            token.to_string(),
        ];
        let request = Arc::new(Request { script: &YIELD, keys: of_queue(names), arguments });
        let give_back =
            |voter: &Arc<Voter>| Arc::clone(voter).end_for_now(claim.begun(), Arc::clone(&request));
        let asked = self.knowing(claim).map(|(index, voter)| indexed(index, give_back(voter))).collect();
        let heard = |_: &Response<u8>| Some(true);
        // A vote that is not given back ends with its lease, or is given to this claim again.
        let _ = self
            .servers
            .majority_of(asked, heard, |pending| self.unfinished.hear_yield(claim, pending))
            .await;
    }
}

impl LeaseStore for RedlockStore {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData)
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        let names = self.names(claim.key());
        let (started, owner) = (BootInstant::now(), claim.owner().to_string());
        let mut effect = Effect::None;
        let refused = self.refused(claim);
        let mut round = None;
        loop {
            let token = self.propose()?;
            note_proposal(claim, token);
            let (decision, tally) = self.poll(claim, &names, token, refused).await;
            self.newest.fetch_max(tally.newest, Ordering::Relaxed);
            effect = effect.and(tally.effect());
            match decision {
                Decision::Held => {
                    note_hold(claim, token);
                    return Ok(AcquireReply::Granted { token: FencingToken::new(token), ttl: claim.ttl() });
                }
                // The claim keeps its owner id, since no undo was sent: a server that voted for the smaller token also
                // votes for the larger one.
                Decision::Again => {}
                Decision::Busy => {
                    if let Refused::Waits { is_told, .. } = refused
                        && let Some(ticket) = tally.ticket()
                    {
                        let ticket = Place { ticket, is_told }.keep(claim);
                        if tally.may_have_votes() {
                            self.yield_votes(claim, &names, is_told, ticket, token).await;
                        }
                        return Ok(AcquireReply::Queued {
                            free_in: self.next_look(claim, &tally, is_told, started),
                        });
                    }
                    let took = BootInstant::now().since(started);
                    let pause = round.unwrap_or(took.max(SHORTEST_ROUND));
                    if tally.stays(&owner) && took + pause < self.servers.limit / 2 {
                        // The other claims give way meanwhile. The pause grows, so that the servers are not asked all
                        // the time if the client of another claim is gone.
                        time::sleep(pause).await;
                        round = Some((2 * pause).min(pause.max(self.servers.limit / 16)));
                        continue;
                    }
                    let pause = || LONGEST_PAUSE.mul_f64(rand::rng().random_range(0.0..=1.0));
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
                    return Err(self.servers.unavailable(tally.forgot, tally.failures).with_effect(effect));
                }
            }
        }
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        self.renew_all(&[claim]).await.remove(0)
    }

    fn renews_at_once(&self) -> usize {
        self.servers.voters.iter().map(|voter| voter.renews_at_once()).min().unwrap_or(1)
    }

    async fn renew_all(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        self.renew_votes(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let missing = self.unfinished.stop_votes(claim);
        let (names, handed_on) = (self.names(claim.key()), AtomicBool::new(false));
        let ending = Arc::new(self.ending(claim, &names));
        let newest = self.newest_of(claim);
        let end = |(index, voter): (usize, &Arc<Voter>)| {
            let ended = Arc::clone(voter).release(claim.begun(), Arc::clone(&ending), newest);
            let if_missing: Option<Arc<AmnesiaRecovery>> =
                missing.contains(&index).then(|| Arc::clone(&self.recovery));
            let mark = move |answer: Response<u8>| {
                let Some(recovery) = if_missing else { return answer };
                if answer.value & FREED == 0 {
                    recovery.suspect();
                }
                Response { value: answer.value | NEVER_VOTED, ..answer }
            };
            indexed(index, ended.map_ok(mark))
        };
        let asked = self.knowing(claim).map(end).collect();
        let said = ReleaseCount::default();
        let read = |answer: &Response<u8>| {
            handed_on.fetch_or(answer.may_have_reserved(), Ordering::Relaxed);
            said.hear(answer)
        };
        let freed = self.servers.majority_of(asked, read, |pending| self.unfinished.hear(pending)).await;
        let freed = freed.or_else(|error| said.of_voters(self.servers.majority()).ok_or(error));
        if handed_on.into_inner() {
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
        self.unfinished.stop_votes(claim);
        let names = self.names(claim.key());
        let ending = Arc::new(self.ending(claim, &names));
        let newest = self.newest_of(claim);
        let end = |voter: &Arc<Voter>| Arc::clone(voter).end(claim.begun(), Arc::clone(&ending), newest);
        let known = self.undone.by(claim);
        let asked = self.knowing(claim).filter(|(index, _)| !known.contains(index));
        let (indices, asked): (Vec<_>, Vec<_>) =
            asked.map(|(index, voter)| (index, voter.in_time(end(voter)))).unzip();
        let undone = join_all(asked).await;
        if undone.iter().flatten().any(|answer| answer.value & FREED == 0) {
            self.recovery.suspect();
        }
        if was_ending || undone.iter().flatten().any(Response::may_have_reserved) {
            self.reservations.watch(&names);
        }
        let is_confirmed = |(index, answer): (usize, &Result<_>)| answer.is_ok().then_some(index);
        let by: Vec<_> = indices.into_iter().zip(&undone).filter_map(is_confirmed).collect();
        let failures: Vec<_> = undone.into_iter().filter_map(Result::err).collect();
        // Nothing is under way to a server that cannot be connected to, even when it is asked once more. If that server
        // has voted for the claim, the vote ends with its lease.
        let few = failures.len() < self.servers.majority();
        let are_away =
            || !known.is_empty() && failures.iter().all(|failure| failure.effect() == Effect::None);
        let is_done = failures.is_empty() || few && are_away();
        if !(is_done && known.is_empty()) {
            self.undone.confirm(claim, &by, !is_done);
        }
        if is_done { Ok(()) } else { Err(self.servers.unavailable(0, failures)) }
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        let keys = vec![self.names(claim.key()).lock().to_owned()];
        let owner = claim.owner().to_string();
        let asked = self.servers.ask::<Vec<Value>>(Request { script: &INSPECT, keys, arguments: Vec::new() });
        let is_owner = |holder: &Response<Vec<Value>>| {
            Some(matches!(holder.value.first(), Some(Value::BulkString(id)) if id == owner.as_bytes()))
        };
        // The remaining answers are not needed.
        self.servers.majority_of(asked, is_owner, drop).await
    }

    async fn write_card(&self, process: &str, card: &str, lifetime: Duration) -> Result<()> {
        self.keep(self.servers.names.prefix.client_info(process), card, lifetime).await
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

impl WaitingStore for RedlockStore {
    fn listener(&self, key: &Key) -> impl ReleaseListener {
        MajorityListener::new(&self.notices, self.names(key).lock())
    }
}

impl fmt::Debug for RedlockStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedlockStore").finish_non_exhaustive()
    }
}
