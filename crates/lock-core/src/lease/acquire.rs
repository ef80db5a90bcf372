//! One attempt to acquire a lease on a key.
//!
//! # How it works
//!
//! The claim is a `PendingClaim` while its acquire is under way, so that a dropped future undoes the claim (see
//! `engine/hold.rs`). The reply decides what happens next:
//!
//! - *Granted*: renewals begin, and the claim becomes a guard. If too little of the lease remains, the claim is undone.
//! - *Queued*: the refusal carries the claim, which [`attempt_again`] sends again from its place in the queue.
//! - *Busy* or an error: the claim is undone, unless the servers certainly kept nothing of it. A reply can say so only
//!   of its own request. A claim that was sent before, and so had a place in a queue, is therefore always undone;
//!   `begun` and `started` of such a claim differ.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    backend::claim::{Claim, Mode, OwnerId},
    engine::{
        Abandoned, Engine, HoldStore,
        handoff::{Handoff, Successor},
        hold::PendingClaim,
        lease::Lease,
        validity::{LossReason, Validity},
    },
    error::{Effect, Error, ErrorKind, Result},
    guard::LockGuard,
    key::Key,
    lease::{
        grant::Trust,
        store::{AcquireReply, LeaseStore, Released, Renewal},
    },
    util::wait_list::First,
};

/// The result of one attempt to acquire a key.
#[derive(Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// The lock was acquired.
    Acquired(LockGuard),
    /// Another claim holds the key.
    Busy {
        /// The time until the holder's lease expires, unless it is renewed.
        free_in: Duration,
    },
}

pub(crate) struct Refusal<S: LeaseStore> {
    pub(crate) free_in: Duration,
    /// The refused claim, if the claim has a place in the servers' queue.
    pub(crate) queued: Option<PendingClaim<S>>,
    pub(crate) trust: Trust,
}

impl<S: LeaseStore> Refusal<S> {
    fn busy(free_in: Duration) -> Self {
        Self { free_in, queued: None, trust: Trust::Never }
    }
}

/// The release of a lease that its holder has passed to the next waiter of the same locker.
pub(crate) type LeaseHandoff = Handoff<Arc<Lease<Claim>>>;

/// A waiter's readiness to send a [`LeaseHandoff`].
pub(crate) type LeaseSuccessor<'a> = Successor<'a, Arc<Lease<Claim>>>;

pub(crate) type Attempted<S> = Result<LockGuard, Refusal<S>>;

pub(crate) async fn attempt_once<S: LeaseStore>(
    engine: &Arc<Engine<S>>,
    key: &Key,
    waits: bool,
    mode: Mode,
) -> Result<Attempted<S>> {
    let lease = lease_of(engine, engine.claim(key, waits)?.with_mode(mode));
    attempt(engine, PendingClaim::new(engine, lease)).await
}

/// Makes the attempt of a waiter that sends its own request. Its caller may stop polling it, so the contender can
/// revoke the claim until the response has been read.
pub(crate) async fn attempt_first<S: LeaseStore>(
    engine: &Arc<Engine<S>>,
    key: &Key,
    first: &First<'_>,
) -> Result<Attempted<S>> {
    let claim = engine.claim(key, true)?;
    first.replace_revocable(Some(claim.owner()));
    let attempted = attempt(engine, PendingClaim::new(engine, lease_of(engine, claim))).await?;
    let is_revoked = first.replace_revocable(None).is_none();
    Ok(if is_revoked { Err(Refusal::busy(Duration::ZERO)) } else { attempted })
}

/// Makes an attempt with the claim that has a place in the servers' queue.
pub(crate) async fn attempt_again<S: LeaseStore>(
    engine: &Arc<Engine<S>>,
    queued: PendingClaim<S>,
) -> Result<Attempted<S>> {
    engine.check_open()?;
    attempt(engine, restart(engine, queued)).await
}

/// Gives a `queued` claim a new lease for its next attempt.
fn restart<S: LeaseStore>(engine: &Arc<Engine<S>>, queued: PendingClaim<S>) -> PendingClaim<S> {
    let lease: Arc<Lease<Claim>> = lease_of(engine, queued.held().subject().restarted());
    queued.restarted(lease)
}

/// Makes an attempt in the same request as the release in `handoff`. It uses the `queued` claim, if there is one.
pub(crate) async fn attempt_after<S: LeaseStore>(
    engine: &Arc<Engine<S>>,
    handoff: LeaseHandoff,
    queued: Option<PendingClaim<S>>,
) -> Result<Attempted<S>> {
    if let Err(error) = engine.check_open() {
        handoff.decline();
        return Err(error);
    }
    let holder: Arc<Lease<Claim>> = Arc::clone(handoff.holder());
    let pending: PendingClaim<S> = match queued {
        Some(queued) => restart(engine, queued),
        None => PendingClaim::new(engine, lease_of(engine, engine.new_claim(holder.subject().key(), true))),
    };
    let mut unreported: Option<LeaseHandoff> = Some(handoff);
    let report = |released: Result<Released>| {
        if let Some(handoff) = unreported.take() {
            handoff.finish(released);
        }
    };
    let reply: Result<AcquireReply> =
        engine.bounded(engine.store.hand_over(holder.subject(), pending.held().subject(), report)).await;
    if let (Some(handoff), Err(error)) = (unreported, &reply) {
        handoff.finish(Err(error.clone()));
    }
    conclude(engine, pending, reply)
}

/// Cleans up the claim `owner`, which a release has granted `key` and which will never become a guard.
pub(crate) fn discard_grant<S: LeaseStore>(engine: &Arc<Engine<S>>, key: &Key, owner: OwnerId) {
    engine.undo(lease_of(engine, engine.new_claim(key, true).adopting(owner)), Abandoned::Attempt);
}

fn lease_of<S: LeaseStore>(engine: &Arc<Engine<S>>, claim: Claim) -> Arc<Lease<Claim>> {
    let timing = engine.timing;
    let validity = Validity::until(timing.deadline(claim.started(), timing.ttl()));
    Lease::new(claim, timing.ttl(), Arc::new(validity))
}

async fn acquire<S: LeaseStore>(engine: &Engine<S>, claim: &Claim) -> Result<AcquireReply> {
    match &engine.epochs {
        None => engine.store.acquire(claim).await,
        // Boxed, since few lockers have slots, and it would enlarge the future of every acquire.
        Some(epochs) => Box::pin(epochs.acquire(&engine.store, claim)).await,
    }
}

async fn attempt<S: LeaseStore>(engine: &Arc<Engine<S>>, pending: PendingClaim<S>) -> Result<Attempted<S>> {
    let reply = engine.bounded(acquire(engine, pending.held().subject())).await;
    conclude(engine, pending, reply)
}

/// Returns a guard if `reply` grants the key. Otherwise the claim is undone in the background, unless the claim has a
/// place in a queue or the servers certainly kept nothing of it.
fn conclude<S: LeaseStore>(
    engine: &Arc<Engine<S>>,
    pending: PendingClaim<S>,
    reply: Result<AcquireReply>,
) -> Result<Attempted<S>> {
    let (timing, claim) = (engine.timing, pending.held().subject());
    let (effect, outcome) = match reply {
        Ok(AcquireReply::Granted { token, ttl }) => {
            let lease = pending.held();
            claim.set_token(token);
            lease.grant(token, ttl, timing.deadline(claim.started(), ttl));
            let left = lease.validity().remaining();
            if left < timing.min_validity() {
                let message = format!(
                    "the server responded so late that only {left:?} of the lease was left, so the lock \
                     is being released; try again, or increase the TTL"
                );
                return Err(Error::new(ErrorKind::Unavailable, message).with_key(claim.key()));
            }
            engine.renew_from_now_on(lease);
            return Ok(Ok(pending.into_guard(token)));
        }
        Ok(AcquireReply::Queued { free_in }) => {
            return Ok(Err(Refusal { free_in, queued: Some(pending.queued()), trust: Trust::Never }));
        }
        Ok(AcquireReply::AwaitingGrant { free_in, newest_token }) => {
            let trust = Trust::TokensAbove(newest_token);
            return Ok(Err(Refusal { free_in, queued: Some(pending.queued()), trust }));
        }
        Ok(AcquireReply::Busy { free_in, effect }) => (effect, Ok(Err(Refusal::busy(free_in)))),
        Ok(AcquireReply::NotOpen { effect, .. }) => (effect, Err(no_slots().with_key(claim.key()))),
        Err(error) => (error.effect(), Err(error.with_key(claim.key()))),
    };
    // A claim that had a place in a queue before has left something there, whatever this attempt did.
    if effect == Effect::None && claim.begun() == claim.started() {
        pending.settled();
    }
    outcome
}

/// Says why a claim without a slot cannot be refused for its slot. With a slot it is sent again, or has failed.
pub(crate) fn no_slots() -> Error {
    Error::new(
        ErrorKind::Unexpected,
        "the backend reported a closed shard slot, but this locker is not sharded",
    )
}

impl<S: LeaseStore> HoldStore for S {
    type Renewed = Claim;
    type Held = Arc<Lease<Claim>>;

    const LOSS: LossReason = LossReason::NotOwner;
    const MAX_IN_FLIGHT: usize = 1024;

    fn name(claim: &Claim) -> impl fmt::Display {
        format!("the lock {:?}", claim.key())
    }

    fn claim(held: &Self::Held) -> &Claim {
        held.subject()
    }

    fn validity(held: &Self::Held) -> &Validity {
        held.validity()
    }

    fn give_back(held: &Self::Held) -> Option<&Lease<Claim>> {
        Some(held)
    }

    /// Notes nothing: the lease of a claim keeps the least by itself.
    fn note_left(_: &Claim, _: Duration) {}

    fn least_remaining(held: &Self::Held) -> Option<Duration> {
        held.least_remaining()
    }

    fn renews_at_once(&self) -> usize {
        LeaseStore::renews_at_once(self)
    }

    async fn renew(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        LeaseStore::renew_all(self, claims).await
    }

    async fn release(&self, held: &Self::Held) -> Result<Released> {
        LeaseStore::release(self, held.subject()).await
    }

    async fn undo(&self, held: &Self::Held) -> Result<()> {
        LeaseStore::undo(self, held.subject()).await
    }

    fn undo_limit(held: &Self::Held) -> Duration {
        held.subject().ttl()
    }

    async fn verify(&self, held: &Self::Held) -> Result<bool> {
        LeaseStore::verify(self, held.subject()).await
    }

    async fn write_record(&self, held: &Self::Held, text: &str) -> Result<bool> {
        LeaseStore::write_record(self, held.subject(), text).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::{
        lease::store::Scripted,
        movable::{Epoch, Marker},
        options::Options,
        token::FencingToken,
    };

    #[tokio::test]
    async fn a_queued_claim_keeps_the_epoch_it_learned() -> Result<()> {
        let expected = Arc::<Mutex<Vec<u16>>>::default();
        let log = Arc::clone(&expected);
        // The slot is open in epoch 3. The first claim that expects so is queued, and the second is granted.
        let reopened = Scripted(move |claim: &Claim| {
            let mut expected = log.lock().unwrap();
            expected.push(claim.slot().expect("the locker has slots").epoch().number());
            match expected.len() {
                1 => AcquireReply::NotOpen { marker: "open 3".parse::<Marker>().ok(), effect: Effect::None },
                2 => AcquireReply::Queued { free_in: Duration::ZERO },
                _ => AcquireReply::Granted { token: FencingToken::new(7), ttl: claim.ttl() },
            }
        });
        let engine = Engine::start(reopened, &Options::default(), Some(Arc::default()))?;
        let Err(refusal) = attempt_once(&engine, &Key::new("orders/42")?, true, Mode::Exclusive).await?
        else {
            panic!("the first claim is queued");
        };
        let queued = refusal.queued.expect("it has a place");
        let guard = attempt_again(&engine, queued).await?.ok().expect("it is its turn");
        assert_eq!(*expected.lock().unwrap(), [0, 3, 3]);
        assert_eq!(Epoch::of(guard.fencing_token()).number(), 3);
        guard.release().await
    }
}
