//! How a claim with a slot is sent: again, if servers find the slot open in another epoch than the claim expects.

use super::{ExpectedSlot, Marker, NotOpen, OpenEpochs};
use crate::{
    backend::claim::Claim,
    error::{Effect, Error, ErrorKind, Result},
    lease::store::{AcquireReply, LeaseStore},
    queue::store::{Entered, QueueStore},
    token::FencingToken,
};

/// How often a claim is sent in the same epoch while too few servers know that the slot is open in that epoch.
const MOST_IN_AN_EPOCH: u8 = 3;

impl OpenEpochs {
    /// Does what [`LeaseStore::acquire`] does, for a claim with a slot. If the slot is not open on this cluster, the
    /// cause of the error is a [`NotOpen`].
    pub(crate) async fn acquire<S: LeaseStore>(&self, store: &S, claim: &Claim) -> Result<AcquireReply> {
        let mut sending = Sending { epochs: self, claim, in_this_epoch: 0, effect: Effect::None };
        loop {
            return Ok(match sending.heard(store.acquire(claim).await)? {
                AcquireReply::NotOpen { marker, effect } => {
                    sending.refused(marker, effect)?;
                    continue;
                }
                AcquireReply::Granted { token, ttl } => {
                    AcquireReply::Granted { token: sending.granted(token)?, ttl }
                }
                AcquireReply::Busy { free_in, effect } => {
                    AcquireReply::Busy { free_in, effect: sending.busy(effect) }
                }
                AcquireReply::Queued { free_in } | AcquireReply::AwaitingGrant { free_in, .. } => {
                    sending.busy(Effect::Possible);
                    AcquireReply::Queued { free_in }
                }
            });
        }
    }

    /// Does what [`QueueStore::enter`] does, and fails as [`acquire`](Self::acquire) does.
    pub(crate) async fn enter<Q: QueueStore>(
        &self,
        store: &Q,
        session: &Q::Session,
        claim: &Claim,
    ) -> Result<Entered<Q::Entry>> {
        let mut sending = Sending { epochs: self, claim, in_this_epoch: 0, effect: Effect::None };
        loop {
            return Ok(match sending.heard(store.enter(session, claim).await)? {
                Entered::NotOpen { marker, effect } => {
                    sending.refused(marker, effect)?;
                    continue;
                }
                Entered::Queued { entry, token, position } => {
                    Entered::Queued { entry, token: sending.granted(token)?, position }
                }
                Entered::Busy(effect) => Entered::Busy(sending.busy(effect)),
                Entered::SessionOver => Entered::SessionOver,
            });
        }
    }
}

/// A claim on its way to the servers.
struct Sending<'a> {
    epochs: &'a OpenEpochs,
    claim: &'a Claim,
    in_this_epoch: u8,
    /// What the requests before the last may have done.
    effect: Effect,
}

impl Sending<'_> {
    fn sent(&self) -> ExpectedSlot {
        self.claim.slot().expect("each claim of a locker with slots has one")
    }

    fn heard<T>(&self, reply: Result<T>) -> Result<T> {
        reply.map_err(|error| {
            let effect = self.effect.and(error.effect());
            error.with_effect(effect)
        })
    }

    /// Learns from servers that found `marker` where the claim expected its slot to be open.
    fn refused(&mut self, marker: Option<Marker>, effect: Effect) -> Result<()> {
        self.effect = self.effect.and(effect);
        let sent = self.sent();
        self.epochs.record(sent.slot, marker.as_ref());
        let Some(epoch) = marker.as_ref().and_then(Marker::open) else {
            return Err(NotOpen { slot: sent.slot, marker }.error(self.effect));
        };
        self.in_this_epoch = if epoch == sent.epoch { self.in_this_epoch + 1 } else { 0 };
        if self.in_this_epoch == MOST_IN_AN_EPOCH {
            let message = "the key's shard slot is not open on a majority of the servers yet; try again";
            return Err(Error::new(ErrorKind::Unavailable, message).with_effect(self.effect));
        }
        self.claim.expect_slot(ExpectedSlot { epoch, was_seen: true, ..sent });
        Ok(())
    }

    /// Notes that the slot was open as expected, and returns what all requests together may have done.
    fn busy(&self, effect: Effect) -> Effect {
        let sent = self.sent();
        if !sent.was_seen {
            self.epochs.record(sent.slot, Some(&sent.marker()));
        }
        self.effect.and(effect)
    }

    /// Notes the same, and returns the token of the hold that the cluster gave this `number`.
    fn granted(&self, number: FencingToken) -> Result<FencingToken> {
        self.busy(Effect::None);
        self.sent().epoch.token(number)
    }
}
