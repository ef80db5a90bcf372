//! Lets a holder adopt the copy of its lock on the cluster that its shard slot was migrated to.

use std::sync::Arc;

use crate::{
    backend::{
        slot_store::{MovableLease, MovableQueue, SlotStore},
        traits::WaitingBackend,
    },
    claim::{Claim, OwnerId},
    engine::{HoldStore, hold::PendingClaim, lease::Lease},
    error::{Effect, Error, ErrorKind, Result},
    guard::{Hold, LockGuard},
    key::Key,
    lease::{Leased, wait::WaitingStore},
    locker::Locker,
    options::LeaseTiming,
    queue::{Queued, StoreHandle},
    shard::slot::{Epoch, Slot},
    token::FencingToken,
    util::{clock::BootInstant, future::BoxFuture},
    validity::Validity,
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
    /// `holder_validity` is [capped](Validity::cap) before anything is sent, because from then on the lock may have a
    /// lease on this cluster that is not being renewed. The caller may extend it again after a success, or if every
    /// error so far had no effect.
    fn attempt<'a>(
        &'a mut self,
        epoch: Epoch,
        token: FencingToken,
        holder_validity: &'a Validity,
    ) -> BoxFuture<'a, Result<Option<LockGuard>>>;
}

/// Unwraps a guard, so that you can wrap its [`Hold`] in another guard. You must call either [`Hold::release`] or
/// [`Hold::abandon`] exactly once.
#[must_use]
pub fn hold_of(guard: LockGuard) -> Arc<dyn Hold> {
    guard.into_hold()
}

/// A lock that is being adopted, either as an entry in a session or with its own lease.
///
/// Unless an attempt returns a guard or fails without effect, it leaves its claim in `uncertain`, so that dropping the
/// adoption undoes it. If there is no such claim, nothing must be undone, because an undo would delete the copy.
struct PendingAdoption<B, S: HoldStore> {
    locker: Locker<B>,
    claim: Claim,
    uncertain: Option<PendingClaim<S>>,
}

/// Implements [`MovableBackend`] for a backend whose [`HoldStore`] is `$held`, using its `PendingAdoption::try_once`.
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
                Box::new(PendingAdoption { locker: locker.clone(), claim, uncertain: None })
            }
        }

        impl<$store: $($bound +)+> Adoption for PendingAdoption<$backend<$store>, $held> {
            fn attempt<'a>(
                &'a mut self,
                epoch: Epoch,
                token: FencingToken,
                holder_validity: &'a Validity,
            ) -> BoxFuture<'a, Result<Option<LockGuard>>> {
                Box::pin(self.try_once(epoch, token, holder_validity))
            }
        }
    };
}

movable_backend!(Queued<Q: MovableQueue>, StoreHandle<Q>);
movable_backend!(Leased<S: MovableLease, WaitingStore>, S);

impl<Q: MovableQueue> PendingAdoption<Queued<Q>, StoreHandle<Q>> {
    async fn try_once(
        &mut self,
        epoch: Epoch,
        token: FencingToken,
        holder_validity: &Validity,
    ) -> Result<Option<LockGuard>> {
        let queued = self.locker.backend();
        let previous = self.uncertain.as_ref().map(|pending| Arc::clone(pending.held()));
        let was_uncertain = previous.is_some();
        // Reuse the session of the previous attempt while it is valid. Otherwise a delayed request of that attempt
        // could move the lock back to the old session.
        let entry = match previous.filter(|entry| entry.validity.is_valid()) {
            Some(entry) => entry,
            None => queued.entry(&self.claim).await?,
        };
        let remaining = entry.session.validity().remaining();
        // `holder_validity` also covers the lock on the old cluster, so it must not become short enough to expire
        // during a single slow response.
        if remaining < 2 * queued.engine.timing.request_timeout() {
            let message = format!(
                "cannot migrate the lock yet: the session on the new cluster is only valid for {remaining:?}"
            );
            return Err(Error::new(ErrorKind::Unavailable, message).without_effect());
        }
        holder_validity.cap(BootInstant::now().after(remaining));
        // This entry never waits. Mark it as held, so that it isn't withdrawn like a waiter that is no longer polled.
        entry.set_held(token);
        let pending = PendingClaim::new(&queued.engine, Arc::clone(&entry));
        let previous = self.uncertain.replace(pending).map(PendingClaim::disarm);
        if let Some(previous) = previous.filter(|previous| !Arc::ptr_eq(previous, &entry)) {
            previous.mark_removed();
        }
        let request = queued.store().adopt(&entry.session.subject().inner, &self.claim, epoch, token);
        match queued.engine.with_timeout(request).await {
            Ok(Some(server_entry)) => {
                entry.set_server_entry(server_entry);
                let pending = self.uncertain.take().filter(|_| entry.validity.is_valid());
                Ok(pending.map(|pending| pending.into_guard(token)))
            }
            Ok(None) => Ok(None),
            Err(error) => {
                if error.effect() == Effect::None && !was_uncertain {
                    self.uncertain.take().into_iter().for_each(|pending| pending.disarm().mark_removed());
                }
                Err(error)
            }
        }
    }
}

impl<S: MovableLease> PendingAdoption<Leased<S>, S> {
    async fn try_once(
        &mut self,
        epoch: Epoch,
        token: FencingToken,
        holder_validity: &Validity,
    ) -> Result<Option<LockGuard>> {
        let engine = &self.locker.backend().engine;
        let timing = engine.timing;
        let sent_at = BootInstant::now();
        let deadline = timing.deadline(sent_at, timing.ttl());
        holder_validity.cap(deadline);
        let lease = Lease::new(self.claim.clone(), timing.ttl(), Arc::new(Validity::until(deadline)));
        let pending = PendingClaim::new(engine, Arc::clone(&lease));
        let previous = self.uncertain.replace(pending).map(PendingClaim::disarm);
        match engine.with_timeout(engine.store.adopt(&self.claim, epoch)).await {
            Ok(true) if lease.validity().remaining() >= timing.min_validity() => {
                lease.subject().set_token(token);
                lease.grant(token, timing.ttl(), deadline);
                engine.start_renewing_from(&lease, sent_at);
                Ok(self.uncertain.take().map(|pending| pending.into_guard(token)))
            }
            Ok(true) => {
                let message = "the new cluster responded so late that too little of the lease was left";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
            Ok(false) => Ok(None),
            Err(error) => {
                if error.effect() == Effect::None && previous.is_none() {
                    self.uncertain.take().map(PendingClaim::disarm);
                }
                Err(error)
            }
        }
    }
}
