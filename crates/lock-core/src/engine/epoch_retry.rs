//! Sends the claims of a sharded locker, and retries them if their slot is open in a different epoch than expected.

use crate::{
    backend::{
        lease_store::{AcquireReply, LeaseStore},
        queue_store::{Entered, QueueStore},
    },
    claim::Claim,
    error::{Effect, Error, ErrorKind, Result},
    shard::{
        epochs::{ExpectedSlot, OpenEpochs},
        marker::{Marker, NotOpen},
    },
    token::FencingToken,
};

/// The maximum number of attempts in one epoch while too few servers have the slot open in that epoch.
const MAX_ATTEMPTS_PER_EPOCH: u8 = 3;

impl OpenEpochs {
    /// Calls [`LeaseStore::acquire`] for a claim that has a shard slot. If the slot is not open on this cluster, the
    /// error's source is a [`NotOpen`].
    pub(crate) async fn acquire<S: LeaseStore>(&self, store: &S, claim: &Claim) -> Result<AcquireReply> {
        let mut retry = EpochRetry { epochs: self, claim, attempts_in_epoch: 0, effect: Effect::None };
        loop {
            return Ok(match retry.add_earlier_effects(store.acquire(claim).await)? {
                AcquireReply::NotOpen { marker, effect } => {
                    retry.on_not_open(marker, effect)?;
                    continue;
                }
                AcquireReply::Granted { token, ttl } => {
                    AcquireReply::Granted { token: retry.on_granted(token)?, ttl }
                }
                AcquireReply::Busy { free_in, effect } => {
                    AcquireReply::Busy { free_in, effect: retry.on_open(effect) }
                }
                AcquireReply::Queued { free_in } | AcquireReply::AwaitingGrant { free_in, .. } => {
                    retry.on_open(Effect::Possible);
                    AcquireReply::Queued { free_in }
                }
            });
        }
    }

    /// Like [`acquire`](Self::acquire), but calls [`QueueStore::enter`].
    pub(crate) async fn enter<Q: QueueStore>(
        &self,
        store: &Q,
        session: &Q::Session,
        claim: &Claim,
    ) -> Result<Entered<Q::Entry>> {
        let mut retry = EpochRetry { epochs: self, claim, attempts_in_epoch: 0, effect: Effect::None };
        loop {
            return Ok(match retry.add_earlier_effects(store.enter(session, claim).await)? {
                Entered::NotOpen { marker, effect } => {
                    retry.on_not_open(marker, effect)?;
                    continue;
                }
                Entered::Queued { entry, token, position } => {
                    Entered::Queued { entry, token: retry.on_granted(token)?, position }
                }
                Entered::Busy(effect) => Entered::Busy(retry.on_open(effect)),
                Entered::SessionOver => Entered::SessionOver,
            });
        }
    }
}

/// The retry state of one claim.
struct EpochRetry<'a> {
    epochs: &'a OpenEpochs,
    claim: &'a Claim,
    attempts_in_epoch: u8,
    /// The combined effect of all earlier attempts.
    effect: Effect,
}

impl EpochRetry<'_> {
    fn expected(&self) -> ExpectedSlot {
        self.claim.slot().expect("every claim of a sharded locker has a slot")
    }

    fn add_earlier_effects<T>(&self, response: Result<T>) -> Result<T> {
        response.map_err(|error| {
            let effect = self.effect.and(error.effect());
            error.with_effect(effect)
        })
    }

    /// Handles a response that reports `marker` instead of the expected one. Returns `Ok` if the claim can be retried.
    fn on_not_open(&mut self, marker: Option<Marker>, effect: Effect) -> Result<()> {
        self.effect = self.effect.and(effect);
        let expected = self.expected();
        self.epochs.record(expected.slot, marker.as_ref());
        let Some(epoch) = marker.as_ref().and_then(Marker::open) else {
            return Err(NotOpen { slot: expected.slot, marker }.error(self.effect));
        };
        self.attempts_in_epoch = if epoch == expected.epoch { self.attempts_in_epoch + 1 } else { 0 };
        if self.attempts_in_epoch == MAX_ATTEMPTS_PER_EPOCH {
            let message = "the key's shard slot is not open on a majority of the servers yet; try again";
            return Err(Error::new(ErrorKind::Unavailable, message).with_effect(self.effect));
        }
        self.claim.expect_slot(ExpectedSlot { epoch, was_seen: true, ..expected });
        Ok(())
    }

    /// Records that the slot was open in the expected epoch, and returns the combined effect of all attempts.
    fn on_open(&self, effect: Effect) -> Effect {
        let expected = self.expected();
        if !expected.was_seen {
            self.epochs.record(expected.slot, Some(&expected.marker()));
        }
        self.effect.and(effect)
    }

    /// Records that the slot was open, and combines its epoch with the cluster's own `number` into a fencing token.
    fn on_granted(&self, number: FencingToken) -> Result<FencingToken> {
        self.on_open(Effect::None);
        self.expected().epoch.token(number)
    }
}
