//! A hold that moves with its slot.
//!
//! A [`ShardedHold`] wraps the hold of one cluster (`present`), and exchanges it when the slot moves. Its key, token
//! and owner stay the same. The task in `relocation.rs` drives each takeover, in this order:
//!
//! 1. `take_over` locks `taking_over`, and then checks that the hold still stands.
//! 2. The attempt puts a deadline on `validity` before it sends the request: from then on the new cluster may have
//!    given the hold a lease that nobody renews. The hold is believed in until this deadline or that of the old
//!    cluster, whichever comes first.
//! 3. After a success, `has_moved` exchanges the holds, takes the deadline away and lets the original go. After an
//!    error that leaves the outcome open, the deadline stays, and the attempt is repeated.
//!
//! A release may come at any moment, and must free the key on both clusters. It first takes `present`, and then looks
//! at `taking_over`. Since a takeover does the same two things in the opposite order, at least one side sees the other:
//! either the takeover finds no hold and sends nothing, or the release finds the lock taken and waits for the outcome.
//! `has_moved` decides under the mutex of `present` whether the new hold comes too late; if so, the new hold is
//! released at once.
//!
//! A loss is final. `remaining` and `has_moved` therefore look at the present hold under the same mutex.

use std::{
    any::Any,
    collections::HashMap,
    future,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use lock_core::{
    Error, FencingToken, Key, LockGuard, LossReason, Result,
    backend::{BootInstant, BoxFuture, Hold, OwnerId, Release, Validity},
    movable::{ClusterName, hold_of},
};
use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard, Notify},
    time,
};

use crate::members::locked;

/// Tells a `validity` with a deadline from one without: longer than any lease, and shorter than for ever.
const UNCAPPED: Duration = Duration::from_secs(1 << 32);

/// The holds of a locker, each until it is released or let go.
pub(crate) struct Holds {
    /// By their owner ids, which are those of acquires.
    by_owner: Mutex<HashMap<Option<OwnerId>, Weak<ShardedHold>>>,
    /// How long a release waits for the outcome of a takeover.
    patience: Duration,
}

impl Holds {
    pub(crate) fn new(patience: Duration) -> Self {
        Self { by_owner: Mutex::default(), patience }
    }

    /// Makes a guard that can move out of a `guard` of `cluster`. The new guard `keeps` alive what moves it.
    pub(crate) fn add(
        self: &Arc<Self>,
        keeps: Arc<dyn Any + Send + Sync>,
        cluster: ClusterName,
        guard: LockGuard,
    ) -> LockGuard {
        let hold = hold_of(guard);
        let hold = Arc::new(ShardedHold {
            holds: Arc::clone(self),
            _keeps: keeps,
            key: hold.key().clone(),
            token: hold.fencing_token(),
            owner: hold.owner(),
            validity: Validity::until(BootInstant::NEVER),
            present: Mutex::new(Present { cluster, hold: Some(hold) }),
            taking_over: AsyncMutex::new(Ok(())),
            changed: Notify::new(),
        });
        locked(&self.by_owner).insert(hold.owner, Arc::downgrade(&hold));
        LockGuard::new(hold)
    }

    pub(crate) fn all(&self) -> Vec<Arc<ShardedHold>> {
        locked(&self.by_owner).values().filter_map(Weak::upgrade).collect()
    }
}

/// One hold, on whichever cluster it is now.
pub(crate) struct ShardedHold {
    holds: Arc<Holds>,
    _keeps: Arc<dyn Any + Send + Sync>,
    key: Key,
    token: FencingToken,
    owner: Option<OwnerId>,
    /// Limits belief beyond what the present cluster says: ends at a deadline while the outcome of a takeover is open,
    /// and at once if the new cluster knows nothing of the hold.
    pub(crate) validity: Validity,
    present: Mutex<Present>,
    /// Locked while another cluster is asked to take the hold over. Contains an error if that cluster may have kept
    /// something of the hold, which is then undone in the background after the release.
    taking_over: AsyncMutex<Result<()>>,
    /// Notified when `present` has another hold, or none any more.
    changed: Notify,
}

struct Present {
    cluster: ClusterName,
    /// The hold on that cluster; `None` once it was released or let go.
    hold: Option<Arc<dyn Hold>>,
}

impl ShardedHold {
    /// Returns the hold of the present cluster.
    fn present(&self) -> Option<Arc<dyn Hold>> {
        locked(&self.present).hold.clone()
    }

    /// Returns whether this is still the hold of the present cluster.
    fn is_present(&self, hold: &Arc<dyn Hold>) -> bool {
        self.present().is_some_and(|present| Arc::ptr_eq(&present, hold))
    }

    /// Returns the cluster that has the hold; `None` once the hold was released or let go.
    pub(crate) fn cluster(&self) -> Option<ClusterName> {
        let present = locked(&self.present);
        present.hold.as_ref().map(|_| present.cluster.clone())
    }

    /// Begins to ask another cluster to take the hold over; returns `None` if the hold was lost or released. A release
    /// that comes later waits until the returned value is dropped.
    pub(crate) async fn take_over(&self) -> Option<AsyncMutexGuard<'_, Result<()>>> {
        let taking_over = self.taking_over.lock().await;
        (!self.remaining().is_zero()).then_some(taking_over)
    }

    /// Resolves once the hold was released or lost, but never if the other cluster may know of the hold by then.
    pub(crate) async fn ended_unasked(&self) {
        self.ended().await;
        // The deadline is set before the request is sent, so without a deadline the other cluster knows nothing.
        if self.validity.remaining() < UNCAPPED {
            future::pending().await
        }
    }

    /// Continues with the hold of the new cluster, and lets the original go. If the hold was lost or released
    /// meanwhile, releases the new one instead.
    pub(crate) async fn has_moved(&self, cluster: ClusterName, guard: LockGuard) -> Result<()> {
        let old = {
            let mut present = locked(&self.present);
            let stands = present.hold.as_ref().is_some_and(|old| !old.remaining().is_zero());
            if stands && self.validity.extend(BootInstant::NEVER) {
                present.cluster = cluster;
                Ok(present.hold.replace(hold_of(guard)))
            } else {
                Err(guard)
            }
        };
        match old {
            Ok(old) => {
                self.changed.notify_waiters();
                old.into_iter().for_each(Hold::abandon);
                Ok(())
            }
            Err(guard) => {
                self.validity.end(LossReason::Deadline);
                guard.release().await
            }
        }
    }

    /// Lets the original go if the hold was lost for a reason that the cluster's own guard does not know. Otherwise a
    /// lost guard that is not dropped would keep its original renewed, and the mover would wait for the end of that.
    pub(crate) fn let_go_if_lost(&self) {
        if !self.validity.is_valid()
            && let Some(hold) = self.take()
        {
            hold.abandon();
        }
    }

    /// Resolves once the hold was released or lost.
    pub(crate) async fn ended(&self) {
        loop {
            let changed = self.changed.notified();
            let Some(hold) = self.present() else { return };
            tokio::select! {
                () = changed => {}
                () = self.validity.ended() => return,
                () = hold.lost() => if self.is_present(&hold) { return },
            }
        }
    }

    fn take(&self) -> Option<Arc<dyn Hold>> {
        let hold = locked(&self.present).hold.take();
        self.changed.notify_waiters();
        locked(&self.holds.by_owner).remove(&self.owner);
        // A cluster logs the losses that it knows of.
        if let Some(reason) = self.validity.reason()
            && hold.as_ref().is_some_and(|hold| hold.loss().is_none())
        {
            tracing::warn!(%reason, token = self.token.get(), "the lock {:?} was lost", self.key);
        }
        hold
    }

    fn lost_error(&self, reason: LossReason) -> Error {
        Error::lost(reason).with_key(&self.key)
    }
}

impl Hold for ShardedHold {
    fn key(&self) -> &Key {
        &self.key
    }

    fn fencing_token(&self) -> FencingToken {
        self.token
    }

    fn owner(&self) -> Option<OwnerId> {
        self.owner
    }

    fn remaining(&self) -> Duration {
        // Under the mutex, as in `has_moved`: no move may revive a hold that a caller has seen lost.
        let present = locked(&self.present);
        let left = present.hold.as_ref().map_or(Duration::ZERO, |hold| hold.remaining());
        left.min(self.validity.remaining())
    }

    /// Tells of the renewals on the present cluster only.
    fn least_remaining(&self) -> Option<Duration> {
        locked(&self.present).hold.as_ref()?.least_remaining()
    }

    fn loss(&self) -> Option<LossReason> {
        // Under the mutex: a hold that moves meanwhile is lost on the old cluster only.
        self.validity.reason().or_else(|| locked(&self.present).hold.as_ref()?.loss())
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.ended())
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            while let Some(hold) = self.present() {
                let verified = hold.verify().await;
                if self.is_present(&hold) {
                    verified?;
                    break;
                }
            }
            self.validity.reason().map_or(Ok(()), |reason| Err(self.lost_error(reason)))
        })
    }

    fn release(self: Arc<Self>) -> Release {
        self.let_go_if_lost();
        let Some(hold) = self.take() else {
            let reason = self.validity.reason().unwrap_or(LossReason::NotOwner);
            return Release::Done(Err(self.lost_error(reason)));
        };
        // From here on no takeover begins. One that has begun still has the lock, or has left an error.
        if self.taking_over.try_lock().is_ok_and(|left| left.is_ok()) {
            return hold.release();
        }
        Release::Pending(Box::pin(async move {
            match hold.release() {
                Release::Done(released) => released?,
                Release::Pending(releasing) => releasing.await?,
            }
            let patience = self.holds.patience;
            match time::timeout(patience, self.taking_over.lock()).await {
                Ok(left) => left.clone(),
                Err(_) => Err(Error::no_response(patience)),
            }
            .map_err(|error| error.with_key(&self.key))
        }))
    }

    fn abandon(self: Arc<Self>) {
        if let Some(hold) = self.take() {
            hold.abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use lock_conformance::log;
    use lock_core::{ErrorKind, LossReason};
    use lock_local::LocalLocker;

    use super::Holds;

    #[tokio::test]
    async fn a_guard_that_is_lost_and_kept_holds_nobody_up() -> lock_core::Result<()> {
        let (locks, holds) = (LocalLocker::new(), Arc::new(Holds::new(Duration::from_secs(1))));
        let guard = holds.add(Arc::new(()), "a".parse()?, locks.lock("orders").await?);
        let hold = holds.all().remove(0);
        hold.let_go_if_lost();
        assert!(guard.is_held() && locks.try_lock("orders").await?.is_none());
        log::capture();
        hold.validity.end(LossReason::NotOwner);
        hold.let_go_if_lost();
        assert_eq!(log::warnings_containing("orders").len(), 1, "no cluster knows of this loss, and logs it");
        assert!(!guard.is_held() && locks.try_lock("orders").await?.is_some());
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
        Ok(())
    }
}
