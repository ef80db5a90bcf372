//! A held lock that migrates with its slot.
//!
//! A [`ShardedHold`] wraps the hold on one cluster (`current`), and replaces it when the slot is migrated. Its key,
//! token and owner stay the same. The task in `relocation.rs` adopts the copy on the new cluster in these steps:
//!
//! 1. `start_adoption` locks the `adoption` mutex, and then checks that the lock is still held.
//! 2. The attempt sets a deadline on `validity` before it sends the request, because from then on the new cluster may
//!    have given the copy a lease that is not being renewed. The lock is considered held until this deadline or the
//!    old cluster's deadline, whichever comes first.
//! 3. On success, `finish_adoption` swaps the holds, removes the deadline and abandons the original. If the outcome is
//!    unknown, the deadline stays and the attempt is retried.
//!
//! A release can happen at any time, and must free the key on both clusters. It first takes the hold out of `current`,
//! and then checks `adoption`. An adoption accesses the two in the opposite order, so at least one side sees the other:
//! either the adoption finds no hold and sends nothing, or the release finds the mutex locked and waits for the
//! outcome. `finish_adoption` decides under the `current` mutex whether the new hold has arrived too late, and if so,
//! releases it immediately.
//!
//! A lost lock must stay lost, so `remaining` and `finish_adoption` check the current hold under the same mutex.

use std::{
    any::Any,
    collections::HashMap,
    future,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use lock_core::{
    __private::{Cleanups, RunningCleanup},
    Error, FencingToken, Key, LockGuard, LossReason, Result,
    backend::{
        BootInstant, BoxFuture, Durability, Hold, OwnerId, Release, Validity, check_not_lost, no_detach,
        no_records,
    },
    movable::{ClusterName, Epoch, hold_of},
};
use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard, Notify},
    time,
};

use crate::members::locked;

/// A `validity` with at least this much time left has no deadline. This is longer than any lease, but still finite.
const UNCAPPED: Duration = Duration::from_secs(1 << 32);

/// A locker's holds that have not been released or abandoned yet.
pub(crate) struct Holds {
    /// Indexed by owner ID, which is unique to each acquire.
    by_owner: Mutex<HashMap<Option<OwnerId>, Weak<ShardedHold>>>,
    /// How long a release waits for the outcome of an adoption.
    adoption_timeout: Duration,
    cleanups: Arc<Cleanups>,
}

impl Holds {
    pub(crate) fn new(adoption_timeout: Duration, cleanups: Arc<Cleanups>) -> Self {
        Self { by_owner: Mutex::default(), adoption_timeout, cleanups }
    }

    /// Wraps a `guard` from `cluster` in a guard that can migrate. The new guard owns `keep_alive`, so that the task
    /// that migrates it keeps running.
    pub(crate) fn add(
        self: &Arc<Self>,
        keep_alive: Arc<dyn Any + Send + Sync>,
        cluster: ClusterName,
        guard: LockGuard,
    ) -> LockGuard {
        let (hold, now) = (hold_of(guard), BootInstant::now());
        let limit = hold.restart_max_hold(now).map_or(BootInstant::NEVER, |max_hold| now.after(max_hold));
        let hold = Arc::new(ShardedHold {
            holds: Arc::clone(self),
            _keep_alive: keep_alive,
            key: hold.key().clone(),
            token: hold.fencing_token(),
            owner: hold.owner(),
            validity: Validity::until(BootInstant::NEVER),
            current: Mutex::new(Current { cluster, hold: Some(hold), limit, final_loss: None }),
            adoption: AsyncMutex::new(Ok(())),
            changed: Notify::new(),
            cleanup: Mutex::default(),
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
    _keep_alive: Arc<dyn Any + Send + Sync>,
    key: Key,
    token: FencingToken,
    owner: Option<OwnerId>,
    /// An additional limit on how long the lock is considered held. It has a deadline while the outcome of an adoption
    /// is unknown, and expires immediately if the new cluster has no copy of the lock.
    pub(crate) validity: Validity,
    current: Mutex<Current>,
    /// Locked while an adoption is in flight. Contains an error if the adoption may have left something on the new
    /// cluster, which is then cleaned up in the background after the release.
    adoption: AsyncMutex<Result<()>>,
    /// Notified when the hold in `current` is replaced or removed.
    changed: Notify,
    /// Set if the guard is dropped during an adoption, which then still has to free the key on the new cluster.
    cleanup: Mutex<Option<RunningCleanup>>,
}

struct Current {
    cluster: ClusterName,
    /// The hold on that cluster, or `None` once it was released or abandoned.
    hold: Option<Arc<dyn Hold>>,
    /// When the lock reaches its maximum hold time, which a migration must not change.
    limit: BootInstant,
    /// The loss that `hold` reported when it was removed.
    final_loss: Option<LossReason>,
}

impl Current {
    fn loss(&self) -> Option<LossReason> {
        self.hold.as_ref().map_or(self.final_loss, |hold| hold.loss())
    }
}

impl ShardedHold {
    /// Returns the hold on the current cluster.
    fn current(&self) -> Option<Arc<dyn Hold>> {
        locked(&self.current).hold.clone()
    }

    /// Returns whether `hold` is still the current one.
    fn is_current(&self, hold: &Arc<dyn Hold>) -> bool {
        self.current().is_some_and(|current| Arc::ptr_eq(&current, hold))
    }

    /// Returns the cluster that has the lock, or `None` once it was released or abandoned.
    pub(crate) fn cluster(&self) -> Option<ClusterName> {
        let current = locked(&self.current);
        current.hold.as_ref().map(|_| current.cluster.clone())
    }

    /// Starts an adoption attempt, or returns `None` if the lock was lost or released. A later release waits until the
    /// returned guard is dropped.
    pub(crate) async fn start_adoption(&self) -> Option<AsyncMutexGuard<'_, Result<()>>> {
        let adoption = self.adoption.lock().await;
        (!self.remaining().is_zero()).then_some(adoption)
    }

    /// Returns whether no adoption is in flight, and none may have left something on the new cluster.
    fn is_settled(&self) -> bool {
        self.adoption.try_lock().is_ok_and(|outcome| outcome.is_ok())
    }

    /// Records that the last adoption attempt has finished, and that any cleanup of it has started.
    pub(crate) fn stop_adopting(&self) {
        let _cleanup = locked(&self.cleanup).take();
    }

    /// Resolves once the lock is released or lost, unless an adoption request may have reached the new cluster by then.
    pub(crate) async fn ended_before_request(&self) {
        self.ended().await;
        // The deadline is set before the request is sent, so without a deadline the new cluster is unaffected.
        if self.validity.remaining() < UNCAPPED {
            future::pending().await
        }
    }

    /// Switches to the hold on the new cluster, and abandons the original. If the lock was lost or released in the
    /// meantime, this releases the new hold instead.
    pub(crate) async fn finish_adoption(
        &self,
        cluster: ClusterName,
        epoch: Epoch,
        guard: LockGuard,
    ) -> Result<()> {
        let old = {
            let mut current = locked(&self.current);
            let is_held = current.hold.as_ref().is_some_and(|old| !old.remaining().is_zero());
            if is_held && self.validity.extend(BootInstant::NEVER) {
                current.cluster = cluster;
                let new = hold_of(guard);
                // If this fails, the new hold reports the loss.
                let _ = new.set_hold_limit(current.limit);
                Ok(current.hold.replace(new))
            } else {
                Err(guard)
            }
        };
        match old {
            Ok(old) => {
                self.changed.notify_waiters();
                if let Some(old) = old {
                    old.mark_migrated(epoch);
                    old.abandon();
                }
                Ok(())
            }
            Err(guard) => {
                self.validity.end(LossReason::Deadline);
                guard.release().await
            }
        }
    }

    /// Abandons the original if the lock was lost for a reason that the cluster's own guard can't see. Otherwise, a
    /// lost guard would keep renewing the original until it is dropped, and the mover would have to wait for that.
    pub(crate) fn abandon_if_lost(&self) {
        if !self.validity.is_valid()
            && self.loss() != Some(LossReason::MaxHold)
            && let Some(hold) = self.take()
        {
            hold.abandon();
        }
    }

    /// Resolves once the hold was released or lost.
    pub(crate) async fn ended(&self) {
        loop {
            let changed = self.changed.notified();
            let Some(hold) = self.current() else { return };
            tokio::select! {
                () = changed => {}
                () = self.validity.ended() => return,
                () = hold.lost() => if self.is_current(&hold) { return },
            }
        }
    }

    fn take(&self) -> Option<Arc<dyn Hold>> {
        let hold = {
            let mut current = locked(&self.current);
            current.final_loss = current.loss();
            current.hold.take()
        };
        self.changed.notify_waiters();
        locked(&self.holds.by_owner).remove(&self.owner);
        // The cluster's backend already logs the losses that it detects.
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

#[deny(clippy::missing_trait_methods)]
impl Hold for ShardedHold {
    fn key(&self) -> &Key {
        &self.key
    }

    fn fencing_token(&self) -> FencingToken {
        self.token
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn owner(&self) -> Option<OwnerId> {
        self.owner
    }

    fn remaining(&self) -> Duration {
        // Hold the mutex, so that `finish_adoption` can't revive a lock that a caller has already seen as lost.
        let current = locked(&self.current);
        let remaining = current.hold.as_ref().map_or(Duration::ZERO, |hold| hold.remaining());
        remaining.min(self.validity.remaining())
    }

    /// Only covers the renewals on the current cluster.
    fn least_remaining(&self) -> Option<Duration> {
        locked(&self.current).hold.as_ref()?.least_remaining()
    }

    fn restart_max_hold(&self, start: BootInstant) -> Option<Duration> {
        let mut current = locked(&self.current);
        let max_hold = current.hold.as_ref()?.restart_max_hold(start)?;
        current.limit = current.limit.max(start.after(max_hold));
        Some(max_hold)
    }

    fn set_hold_limit(&self, at: BootInstant) -> Result<()> {
        let mut current = locked(&self.current);
        current.limit = at;
        current.hold.as_ref().map_or(Ok(()), |hold| hold.set_hold_limit(at))?;
        drop(current);
        check_not_lost(self)
    }

    fn loss(&self) -> Option<LossReason> {
        // Hold the mutex, because after a concurrent adoption the old hold is lost although the lock is still held.
        let on_cluster = locked(&self.current).loss();
        match on_cluster {
            // Reaching the limit also fails an adoption in progress, which must not replace the reason.
            Some(LossReason::MaxHold) => on_cluster,
            _ => self.validity.reason().or(on_cluster),
        }
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.ended())
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            while let Some(hold) = self.current() {
                let result = hold.verify().await;
                if self.is_current(&hold) {
                    result?;
                    break;
                }
            }
            self.validity.reason().map_or(Ok(()), |reason| Err(self.lost_error(reason)))
        })
    }

    /// A run history would stay behind when its slot is migrated.
    fn write_record<'a>(&'a self, _: &'a str, _: Durability) -> BoxFuture<'a, Result<()>> {
        Box::pin(future::ready(Err(no_records())))
    }

    fn run_done(&self) {}

    fn detach(&self, _: OwnerId, _: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Err(no_detach()) })
    }

    fn mark_migrated(&self, _: Epoch) {}

    fn release(self: Arc<Self>) -> Release {
        self.abandon_if_lost();
        let Some(hold) = self.take() else {
            let reason = self.validity.reason().unwrap_or(LossReason::NotOwner);
            return Release::Done(Err(self.lost_error(reason)));
        };
        // No adoption can start from here on. An unresolved one still holds the mutex, or has stored an error in it.
        if self.is_settled() {
            return hold.release();
        }
        Release::Pending(Box::pin(async move {
            match hold.release() {
                Release::Done(result) => result?,
                Release::Pending(release) => release.await?,
            }
            let adoption_timeout = self.holds.adoption_timeout;
            match time::timeout(adoption_timeout, self.adoption.lock()).await {
                Ok(outcome) => outcome.clone(),
                Err(_) => Err(Error::no_response(adoption_timeout)),
            }
            .map_err(|error| error.with_key(&self.key))
        }))
    }

    fn abandon(self: Arc<Self>) {
        if let Some(hold) = self.take() {
            hold.abandon();
        }
        // Hold the mutex during the check, so that `stop_adopting` can't run between the check and the assignment.
        let mut cleanup = locked(&self.cleanup);
        if !self.is_settled() {
            *cleanup = Some(self.holds.cleanups.begin(&self.key));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use lock_conformance::log;
    use lock_core::{ErrorKind, LossReason, OptionalExt};
    use lock_local::LocalLocker;

    use super::Holds;

    #[tokio::test]
    async fn lost_guard_frees_its_key_without_being_dropped() -> lock_core::Result<()> {
        let locks = LocalLocker::new();
        let holds = Arc::new(Holds::new(Duration::from_secs(1), Arc::default()));
        let guard = holds.add(Arc::new(()), "a".parse()?, locks.lock("orders").await?);
        let hold = holds.all().remove(0);
        hold.abandon_if_lost();
        assert!(guard.is_held() && locks.try_lock("orders").await.optional()?.is_none());
        log::capture();
        hold.validity.end(LossReason::NotOwner);
        hold.abandon_if_lost();
        assert_eq!(log::warnings_containing("orders").len(), 1, "the loss should be logged once");
        assert!(!guard.is_held() && locks.try_lock("orders").await.optional()?.is_some());
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
        Ok(())
    }
}
