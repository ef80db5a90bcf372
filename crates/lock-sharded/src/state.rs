//! The state shared by a locker, the guards and the background task.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{LeaseTiming, RetryPolicy},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
    movable::{ClusterName, Epoch, Slot},
};
use tokio::{
    sync::{Notify, SetOnce},
    task::AbortHandle,
};

use crate::{
    drain_checks::DrainChecks,
    hold::Holds,
    map::ShardMap,
    members::{Members, locked},
};

pub(crate) const CAPABILITIES: Capabilities =
    Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData).with_listing_only();

pub(crate) struct Shared {
    pub(crate) members: Members,
    pub(crate) timing: LeaseTiming,
    pub(crate) capabilities: Capabilities,
    pub(crate) retry_policy: RetryPolicy,
    pub(crate) drain_checks: DrainChecks,
    /// The cached cluster of each slot, which may be stale.
    routes: RwLock<Vec<ClusterName>>,
    epochs: [Mutex<KnownEpochs>; Slot::COUNT],
    pub(crate) holds: Arc<Holds>,
    /// Notified when an entry in `routes` changes.
    pub(crate) route_changed: Arc<Notify>,
    closed: SetOnce<()>,
    /// The task that adopts migrated locks and compares the clusters. It is aborted when the last locker and the last
    /// guard are dropped.
    pub(crate) task: OnceLock<AbortHandle>,
}

/// The latest epochs in which a slot is known to have been open.
#[derive(Default)]
struct KnownEpochs {
    /// From markers and fencing tokens.
    on_clusters: Epoch,
    /// From the map, which may belong to another prefix by mistake.
    in_map: Epoch,
    /// The last cluster that was seen with the slot open in the latest epoch.
    home: Option<(ClusterName, Epoch)>,
}

impl Shared {
    pub(crate) fn new(
        members: Members,
        timing: LeaseTiming,
        map: &ShardMap,
        capabilities: Capabilities,
    ) -> Self {
        let cleanups = Arc::clone(&members.context.cleanups);
        let holds = Arc::new(Holds::new(timing.request_timeout() * 2, cleanups));
        Self {
            members,
            timing,
            capabilities,
            retry_policy: RetryPolicy::new(timing.ttl()).with_request_timeout(timing.request_timeout()),
            drain_checks: DrainChecks::default(),
            routes: RwLock::new(Slot::all().map(|slot| map.home(slot).clone()).collect()),
            epochs: std::array::from_fn(|_| Mutex::default()),
            holds,
            route_changed: Arc::default(),
            closed: SetOnce::new(),
            task: OnceLock::new(),
        }
    }

    pub(crate) fn route(&self, slot: Slot) -> ClusterName {
        self.routes.read().unwrap_or_else(PoisonError::into_inner)[slot.index()].clone()
    }

    /// Routes `slot` to `cluster`. Returns whether the route changed.
    pub(crate) fn set_route(&self, slot: Slot, cluster: &ClusterName) -> bool {
        let mut routes = self.routes.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = routes[slot.index()] != *cluster;
        if is_new {
            routes[slot.index()] = cluster.clone();
            self.route_changed.notify_one();
        }
        is_new
    }

    pub(crate) fn latest_epoch_on_clusters(&self, slot: Slot) -> Epoch {
        locked(&self.epochs[slot.index()]).on_clusters
    }

    /// Routes `slot` to the `cluster` that has it open in the latest `epoch`.
    pub(crate) fn record_home(&self, slot: Slot, cluster: &ClusterName, epoch: Epoch) {
        locked(&self.epochs[slot.index()]).home = Some((cluster.clone(), epoch));
        self.set_route(slot, cluster);
    }

    /// Returns the epoch of the last [`record_home`](Self::record_home), if that was for `cluster`.
    pub(crate) fn last_epoch_at(&self, slot: Slot, cluster: &ClusterName) -> Option<Epoch> {
        let known = locked(&self.epochs[slot.index()]);
        known.home.as_ref().filter(|(home, _)| home == cluster).map(|(_, epoch)| *epoch)
    }

    pub(crate) fn record_map_epoch(&self, slot: Slot, epoch: Epoch) {
        let mut known = locked(&self.epochs[slot.index()]);
        known.in_map = known.in_map.max(epoch);
    }

    /// Records that a cluster has had `slot` open in `epoch`. Returns whether no later epoch is known.
    pub(crate) fn record_epoch(&self, slot: Slot, epoch: Epoch) -> bool {
        let mut known = locked(&self.epochs[slot.index()]);
        known.on_clusters = known.on_clusters.max(epoch);
        epoch >= known.on_clusters.max(known.in_map)
    }

    /// Reloads the map, and routes `slot` to the cluster that it lists. Returns whether the route changed.
    pub(crate) async fn reload_route(&self, slot: Slot) -> Result<bool> {
        let map = self.members.map().await?;
        Ok(self.set_route(slot, map.home(slot)))
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        if self.closed.initialized() { Err(closed()) } else { Ok(()) }
    }

    /// Resolves once the locker is closed, with the error for acquires that still wait.
    pub(crate) async fn closed(&self) -> Error {
        self.closed.wait().await;
        closed()
    }

    pub(crate) async fn close(&self) {
        // This only fails if the locker is already closed.
        let _ = self.closed.set(());
        self.retry_policy.close();
        self.members.close().await;
    }
}

fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the locker was closed").without_effect()
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.task.get().inspect(|task| task.abort());
    }
}

/// Returns the capabilities that a sharded locker can guarantee on all of its `clusters`. An item is `None` if its
/// cluster is not connected.
///
/// Waiting is never fair, because waiters queue again on the new cluster when their slot is migrated.
pub(crate) fn combined_capabilities(
    mut clusters: impl Iterator<Item = Option<Capabilities>>,
) -> Capabilities {
    let mut capabilities = CAPABILITIES;
    if clusters.all(|cluster| cluster.is_some_and(|cluster| cluster.tokens == TokenOrder::Cluster)) {
        capabilities.tokens = TokenOrder::Cluster;
    }
    capabilities
}
