//! Lets a holder take over its hold on the cluster to which the slot has moved.

use std::sync::Arc;

use super::{Epoch, MovableLease, MovableQueue, Slot, SlotStore};
use crate::{
    backend::{
        claim::{Claim, OwnerId},
        traits::WaitingBackend,
    },
    engine::{HoldStore, hold::PendingClaim, lease::Lease, validity::Validity},
    error::{Effect, Error, ErrorKind, Result},
    guard::{BoxFuture, Hold, LockGuard},
    key::Key,
    lease::{Leased, wait::WaitingStore},
    locker::Locker,
    options::LeaseTiming,
    queue::{Queued, StoreHandle},
    token::FencingToken,
    util::clock::BootInstant,
};

/// A backend whose shard slots can be migrated between clusters.
pub trait MovableBackend: WaitingBackend + Sized {
    /// The store that the migration tool uses.
    type Slots: SlotStore;

    /// Returns the store that the migration tool uses.
    fn slots(&self) -> &Self::Slots;

    /// Returns the validated timing options.
    fn timing(&self) -> &LeaseTiming;

    /// Returns whether a key in `slot` could be blocked by a copy that a migration left. A slot that has never been
    /// migrated has no copies.
    fn may_have_copies(&self, slot: Slot) -> bool {
        let _ = slot;
        true
    }

    /// Prepares to adopt the copy of `owner`'s lock on `key`. This does not contact the servers.
    fn adoption(locker: &Locker<Self>, key: Key, owner: OwnerId) -> Box<dyn Adoption>;
}

/// The process of adopting a lock on the cluster that its slot was migrated to.
///
/// Dropping an adoption that has not returned a guard gives up the lock. Whatever this cluster has of the lock is then
/// deleted in the background, unless every attempt failed without effect. You must therefore keep the adoption for as
/// long as the holder may consider the original lock held.
pub trait Adoption: Send {
    /// Tries to adopt the lock, and returns a guard with `token`. Returns `None` if this cluster has no copy of the
    /// lock, or if the session that was meant to hold it was just lost.
    ///
    /// `belief` is [capped](Validity::cap) before anything is sent, because from then on the lock may have a lease on
    /// this cluster that is not being renewed. The caller may extend `belief` again after a success, or if every error
    /// so far had no effect.
    fn attempt<'a>(
        &'a mut self,
        epoch: Epoch,
        token: FencingToken,
        belief: &'a Validity,
    ) -> BoxFuture<'a, Result<Option<LockGuard>>>;
}

/// Unwraps a guard, so that you can wrap its [`Hold`] in another guard. You must call either [`Hold::release`] or
/// [`Hold::abandon`] exactly once.
#[must_use]
pub fn hold_of(guard: LockGuard) -> Arc<dyn Hold> {
    guard.into_hold()
}

/// A hold that is being taken over, by an entry in a session or by a lease of its own.
///
/// An attempt leaves its claim in `uncertain`, to be undone when the adoption is dropped, unless the attempt made a
/// guard or failed without an effect. If no claim was left, nothing may be undone, since an undo would delete the copy.
struct Takeover<B, S: HoldStore> {
    locker: Locker<B>,
    claim: Claim,
    uncertain: Option<PendingClaim<S>>,
}

/// Makes a [`MovableBackend`] whose guards hold by `$held`, and which has a `Takeover::try_once`.
macro_rules! movable_backend {
    ($backend:ident<$store:ident: $($bound:path),+>, $held:ty) => {
        impl<$store: $($bound +)+> MovableBackend for $backend<$store> {
            type Slots = $store;

            fn slots(&self) -> &$store {
                self.store()
            }

            fn timing(&self) -> &LeaseTiming {
                &self.engine.timing
            }

            fn may_have_copies(&self, slot: Slot) -> bool {
                self.engine.epochs.as_ref().is_none_or(|epochs| epochs.seen(slot) != Some(Epoch::default()))
            }

            fn adoption(locker: &Locker<Self>, key: Key, owner: OwnerId) -> Box<dyn Adoption> {
                let claim = locker.backend().engine.new_claim(&key, false).adopting(owner);
                Box::new(Takeover { locker: locker.clone(), claim, uncertain: None })
            }
        }

        impl<$store: $($bound +)+> Adoption for Takeover<$backend<$store>, $held> {
            fn attempt<'a>(
                &'a mut self,
                epoch: Epoch,
                token: FencingToken,
                belief: &'a Validity,
            ) -> BoxFuture<'a, Result<Option<LockGuard>>> {
                Box::pin(self.try_once(epoch, token, belief))
            }
        }
    };
}

movable_backend!(Queued<Q: MovableQueue>, StoreHandle<Q>);
movable_backend!(Leased<S: MovableLease, WaitingStore>, S);

impl<Q: MovableQueue> Takeover<Queued<Q>, StoreHandle<Q>> {
    async fn try_once(
        &mut self,
        epoch: Epoch,
        token: FencingToken,
        belief: &Validity,
    ) -> Result<Option<LockGuard>> {
        let queued = self.locker.backend();
        let earlier = self.uncertain.as_ref().map(|pending| Arc::clone(pending.held()));
        let was_uncertain = earlier.is_some();
        // Uses the session of an earlier attempt as long as that session lasts: otherwise a late request of the earlier
        // attempt could take the hold back to the old session.
        let entry = match earlier.filter(|entry| entry.validity.is_valid()) {
            Some(entry) => entry,
            None => queued.entry(&self.claim).await?,
        };
        let left = entry.session.validity().remaining();
        // `belief` also covers the hold on the other cluster, and must not get so short that a single slow answer ends
        // it.
        if left < 2 * queued.engine.timing.request_timeout() {
            let message = format!(
                "cannot migrate the lock yet: the session on the new cluster is only valid for {left:?}"
            );
            return Err(Error::new(ErrorKind::Unavailable, message).without_effect());
        }
        belief.cap(BootInstant::now().after(left));
        // This entry never waits. Marked as held, it is not withdrawn as the entry of a waiter that is not polled.
        entry.set_held(token);
        let pending = PendingClaim::new(&queued.engine, Arc::clone(&entry));
        let earlier = self.uncertain.replace(pending).map(PendingClaim::settled);
        if let Some(earlier) = earlier.filter(|earlier| !Arc::ptr_eq(earlier, &entry)) {
            earlier.set_left();
        }
        let adopting = queued.store().adopt(&entry.session.subject().inner, &self.claim, epoch, token);
        match queued.engine.bounded(adopting).await {
            Ok(Some(made)) => {
                entry.set_made(made);
                let pending = self.uncertain.take().filter(|_| entry.validity.is_valid());
                Ok(pending.map(|pending| pending.into_guard(token)))
            }
            Ok(None) => Ok(None),
            Err(error) => {
                if error.effect() == Effect::None && !was_uncertain {
                    self.uncertain.take().into_iter().for_each(|pending| pending.settled().set_left());
                }
                Err(error)
            }
        }
    }
}

impl<S: MovableLease> Takeover<Leased<S>, S> {
    async fn try_once(
        &mut self,
        epoch: Epoch,
        token: FencingToken,
        belief: &Validity,
    ) -> Result<Option<LockGuard>> {
        let engine = &self.locker.backend().engine;
        let (timing, sent) = (engine.timing, BootInstant::now());
        let deadline = timing.deadline(sent, timing.ttl());
        belief.cap(deadline);
        let lease = Lease::new(self.claim.clone(), timing.ttl(), Arc::new(Validity::until(deadline)));
        let pending = PendingClaim::new(engine, Arc::clone(&lease));
        let earlier = self.uncertain.replace(pending).map(PendingClaim::settled);
        match engine.bounded(engine.store.adopt(&self.claim, epoch)).await {
            Ok(true) if lease.validity().remaining() >= timing.min_validity() => {
                lease.subject().set_token(token);
                lease.grant(token, timing.ttl(), deadline);
                engine.renew_from_now_on(&lease);
                Ok(self.uncertain.take().map(|pending| pending.into_guard(token)))
            }
            Ok(true) => {
                let message = "the new cluster responded so late that too little of the lease was left";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
            Ok(false) => Ok(None),
            Err(error) => {
                if error.effect() == Effect::None && earlier.is_none() {
                    self.uncertain.take().map(PendingClaim::settled);
                }
                Err(error)
            }
        }
    }
}
