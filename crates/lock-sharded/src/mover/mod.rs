//! [`Mover`], which migrates slots between clusters, and initializes, inspects and repairs a deployment.

mod admin;
mod init;
mod recovery;
mod report;
mod state;
mod steps;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use futures_util::{TryFutureExt, future::join_all};
use lock_core::{
    AnyLocker, Error, ErrorKind, LockGuard, OptionalExt, Options, Result,
    movable::{ClusterName, Epoch, Marker, Slot},
};
use tokio::{sync::Mutex, time};

pub use self::{
    report::{Event, MoveObserver, Problem, Step},
    state::{SlotMove, Stage},
    steps::Moved,
};
use crate::{cluster::Cluster, map::ShardMap, map_source::MapSource, members::Members};

/// The pause before a failed update of the map is retried, which happens once.
const MAP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Migrates shard slots between clusters while their locks are in use. The `lock-shards` command is built on this type.
///
/// You can run any number of movers concurrently, because each step is a compare-and-swap. Any mover can finish a
/// migration that another one started.
///
/// # Steps of a migration
///
/// 1. *plan*: the mover checks that the two clusters are different, that the slot is open on the old one, and that it
///    has an epoch left.
/// 2. *prepare*: the new cluster marks the slot as being prepared. Only the mover that planned the migration does this,
///    and only once, so a missing marker later means that the new cluster has lost its data.
/// 3. *seal*: the old cluster marks the slot as sealed and stops granting locks in it. Existing locks stay held.
/// 4. *census*: the mover lists the held locks on the old cluster. It then checks the seal again, because a cluster
///    that has just lost its data would also return an empty list.
/// 5. *copy*: each held lock is copied to the new cluster, with the same owner and no expiry. The copies keep those
///    keys locked when the new cluster opens.
/// 6. *open*: the new cluster marks the slot as open. **After this step, you can only go back with another migration.**
/// 7. *drain*: holders adopt their copies, and the copies of released locks are deleted.
/// 8. *clean*: the old cluster keeps only a marker that points to the new one. This step is last because only a sealed
///    cluster can prove that the original of a copy was released.
///
/// New locks in the slot are only unavailable between *seal* and *open*.
///
/// # Examples
///
/// ```no_run
/// use lock_sharded::{Mover, Options, ShardMap};
///
/// # async fn example() -> lock_sharded::Result<()> {
/// let map = ShardMap::even([("a", "redis://10.0.0.1"), ("b", "redis://10.0.0.2")])?;
/// let mover = Mover::connect(map, Options::default()).await?;
/// mover.init().await?; // opens the slots of a new deployment
/// # Ok(()) }
/// ```
#[doc(alias("migrate", "migration", "reshard", "rebalance"))]
pub struct Mover {
    members: Members,
    stop_before: Option<Step>,
    /// One locker per cluster for the movers' own locks. A migration locks its slot on the old cluster, so that two
    /// movers don't duplicate work. Safety does not depend on this lock.
    locks: Mutex<BTreeMap<ClusterName, AnyLocker>>,
    /// Keeps the concurrent migrations of this mover from making each other retry their updates of the map.
    map_update: Mutex<()>,
}

impl Mover {
    /// Reads the map and creates a mover, which connects to each cluster when it first needs it.
    ///
    /// `options` must have the same prefix as your locks. Its TTL determines how long this mover waits for another one
    /// that was killed. Its maximum hold time doesn't limit how long a migration can take.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: the map, a URL in it, or the options are invalid.
    /// - [`ErrorKind::Unavailable`]: the map cannot be read.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect(map: impl Into<MapSource>, options: Options) -> Result<Self> {
        Self::connect_with(map, [], options).await
    }

    /// Like [`connect`](Self::connect), but uses `clusters` instead of the map's URLs for them. Use this to keep
    /// credentials out of the map.
    ///
    /// # Errors
    ///
    /// Same as [`connect`](Self::connect).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect_with(
        map: impl Into<MapSource>,
        clusters: impl IntoIterator<Item = (&str, Cluster)>,
        options: Options,
    ) -> Result<Self> {
        options.check()?;
        let members = Members::new(map.into(), clusters, options.with_max_hold(None))?;
        members.map().await?;
        Ok(Self { members, stop_before: None, locks: Mutex::default(), map_update: Mutex::default() })
    }

    /// Stops every migration before `step`, as if the mover had been killed there. To rehearse a migration, stop
    /// before [`Step::Seal`], and then [abort](Self::abort) it. From then until [`Step::Open`] has run, no key in the
    /// slot can be acquired.
    #[doc(hidden)]
    #[must_use]
    pub fn stopping_before(mut self, step: Step) -> Self {
        self.stop_before = Some(step);
        self
    }

    /// Reads the current map from its source.
    ///
    /// # Errors
    ///
    /// Same as [`MapSource::load`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn map(&self) -> Result<ShardMap> {
        self.members.map().await
    }

    /// Updates the map after a migration. If that fails, the clusters still redirect clients.
    async fn record_home(&self, slot: Slot, home: &ClusterName, epoch: Epoch) {
        let _turn = self.map_update.lock().await;
        let change = |mut map: ShardMap| {
            // While this mover was paused, another one may have migrated the slot again.
            if map.epoch(slot) <= epoch {
                map.set_home(slot, map.named(home.as_str())?, epoch);
            }
            Ok(map)
        };
        let source = &self.members.source;
        let retry = |_| async {
            time::sleep(MAP_RETRY_DELAY).await;
            source.update(change).await
        };
        if let Err(error) = source.update(change).or_else(retry).await {
            tracing::warn!(
                ?error,
                "cannot update the shard map; run `lock-shards rebuild-map` to correct it"
            );
        }
    }

    /// Records in the map and on the uninvolved clusters that `migration` has ended with the slot open on `home`.
    async fn publish(&self, migration: &SlotMove, home: &ClusterName, epoch: Epoch) {
        self.record_home(migration.slot, home, epoch).await;
        let mut others = self.members.names();
        others.retain(|name| *name != migration.from && *name != migration.to);
        self.announce(migration.slot, home, epoch, &others).await;
    }

    /// Tells the `others` in which `epoch` the slot opens on `home`. If that cluster is lost, [`force`](Self::force)
    /// then finds a later epoch without the map.
    async fn announce(&self, slot: Slot, home: &ClusterName, epoch: Epoch, others: &[ClusterName]) {
        let tell = async |cluster| {
            let member = self.members.get(cluster).await?;
            let current = member.marker(slot).await?;
            let raised = match &current {
                Some(marker) if marker.epoch() >= epoch => return Ok(false),
                Some(Marker::Moved { .. }) => Marker::Moved { epoch, to: home.clone() },
                // The ID identifies the copies that the aborted migration may have left.
                Some(Marker::Cancelled { id, .. }) => Marker::Cancelled { epoch, id: *id },
                // Without a marker, `init` may never have accepted the cluster.
                None | Some(Marker::Open { .. } | Marker::Sealed { .. } | Marker::Preparing { .. }) => {
                    return Ok(false);
                }
            };
            member.change_marker(slot, current.as_ref(), &raised).await
        };
        for (cluster, result) in others.iter().zip(join_all(others.iter().map(tell)).await) {
            if let Err(error) = result {
                tracing::warn!(%slot, %cluster, %error, "cannot store the slot's new epoch on another cluster");
            }
        }
    }

    /// Acquires the lock that prevents two movers from working on the same slot.
    async fn lock(&self, slot: Slot, at: &ClusterName) -> Result<LockGuard> {
        let options = &self.members.options;
        let mut locks = self.locks.lock().await;
        if !locks.contains_key(at) {
            let lock_options = options.clone().with_prefix(format!("{}.movers", options.prefix()));
            locks.insert(at.clone(), self.members.cluster(at)?.connect_plain(lock_options).await?);
        }
        let locker = locks[at].clone();
        drop(locks);
        let timeout = options.check()?.ttl() * 2;
        locker.lock_timeout(&format!("move/{slot}"), timeout).await.optional()?.ok_or_else(|| {
            let message = format!("another process is already migrating slot {slot}");
            Error::new(ErrorKind::Unavailable, message).without_effect()
        })
    }
}

/// Creates the error for an operation that is not allowed.
fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Creates the error for clusters that are in an inconsistent state.
fn unsafe_state(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::UnsafeConfig, message).without_effect()
}

impl fmt::Debug for Mover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mover").field("source", &self.members.source).finish_non_exhaustive()
    }
}

/// Ignores all events.
impl MoveObserver for () {
    fn tell(&self, _: &Event) {}
}

impl<O: MoveObserver + ?Sized> MoveObserver for Arc<O> {
    fn tell(&self, event: &Event) {
        (**self).tell(event);
    }
}
