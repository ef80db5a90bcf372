//! The locker that users call.
//!
//! An acquire goes to the cluster on which this process believes the slot of the key to be open (`Shared::route`). That
//! belief needs no care: a cluster grants a key only in the atomic step that sees the slot open, so a wrong belief
//! costs a round trip and never a second holder. What follows depends on the cluster's answer:
//!
//! 1. The key is granted. The cluster's guard is wrapped into a hold that can move with its slot (`hold.rs`).
//! 2. The slot is not open there. The refusal says where to ask next (`routing.rs`), and the acquire starts again.
//! 3. The cluster cannot be reached. If the map names another, which answers, the acquire starts again there.
//!    Otherwise it fails, but a waiter that was sent there tries for a TTL, as it would have where it waited before.
//! 4. The key is held. On a cluster to which the slot has moved, the hold may be a copy whose original was released
//!    since, and which no mover has deleted yet. The acquire therefore looks for the original, deletes the copy if the
//!    original is gone (`drain.rs`), and tries once more. A waiter looks now and then while it waits.

use std::{any::Any, fmt, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use lock_core::{
    Capabilities, Error, ErrorKind, Key, LockGuard, Locker, Options, Result,
    backend::{Backend, BootInstant, Inspector, WaitingBackend},
    movable::{ClusterName, NotOpen, Slot},
};
use tokio::time;

use crate::{
    cluster::{Cluster, Member},
    drain::drain_key,
    map_source::MapSource,
    members::Members,
    relocation::relocate,
    routing::{Refusals, leave},
    state::{Shared, weakest},
};

/// A locker that spreads its keys over several clusters. It is cheap to clone, and clones share their connections.
///
/// It dereferences to [`Locker`], which has the methods such as `lock`, `try_lock`, `try_lock_for` and `close`.
///
/// # Examples
///
/// See [`connect`](Self::connect).
#[derive(Clone, Debug)]
pub struct ShardedLocker(Locker<ShardedBackend>);

/// The backend of a [`ShardedLocker`].
pub struct ShardedBackend {
    pub(crate) shared: Arc<Shared>,
}

impl ShardedLocker {
    /// Connects to every cluster in the map that has slots. It connects to other clusters when a slot is migrated to
    /// them.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: the map, a URL in it, or the options are invalid.
    /// - [`ErrorKind::Unavailable`]: the map or a cluster is unreachable.
    /// - Any other error that a cluster's backend returns when it connects.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use lock_sharded::{Options, ShardMap, ShardedLocker};
    ///
    /// # async fn example() -> lock_sharded::Result<()> {
    /// let map = ShardMap::even([("a", "etcd:http://10.0.0.1:2379"), ("b", "etcd:http://10.0.1.1:2379")])?;
    /// let locks = ShardedLocker::connect(map, Options::default()).await?;
    /// let guard = locks.lock("{order-42}/payment").await?;
    /// println!("ours, with token {}", guard.fencing_token());
    /// guard.release().await
    /// # }
    /// ```
    pub async fn connect(map: impl Into<MapSource>, options: Options) -> Result<Self> {
        Self::connect_with(map, [], options).await
    }

    /// Like [`connect`](Self::connect), but uses `clusters` instead of the map's URLs for them. Use this to keep
    /// credentials out of the map. The map must still list these clusters.
    ///
    /// # Errors
    ///
    /// Same as [`connect`](Self::connect). An invalid cluster name is also [`ErrorKind::InvalidInput`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use lock_sharded::{Cluster, MapSource, Options, ShardedLocker};
    ///
    /// # async fn example(password: &str) -> lock_sharded::Result<()> {
    /// let clusters = [("a", Cluster::at(&format!("redis://clerk:{password}@10.0.0.1"))?)];
    /// let locks = ShardedLocker::connect_with(MapSource::file("shards.json"), clusters, Options::default()).await?;
    /// locks.lock("orders/42").await?.release().await
    /// # }
    /// ```
    pub async fn connect_with(
        map: impl Into<MapSource>,
        clusters: impl IntoIterator<Item = (&str, Cluster)>,
        options: Options,
    ) -> Result<Self> {
        let timing = options.check()?;
        let (members, map) = Members::of(map.into(), clusters, options).await?;
        let has_slots = |name: &&ClusterName| Slot::all().any(|slot| map.home(slot) == *name);
        let connected = try_join_all(map.clusters().filter(has_slots).map(|name| members.get(name))).await?;
        let capabilities = weakest(connected.iter().map(|member| member.locks.capabilities()));
        let runtime = members.runtime.clone();
        let shared = Arc::new(Shared::new(members, timing, &map, capabilities));
        let has_moved = Arc::clone(&shared.has_moved);
        let task = runtime.spawn(relocate(Arc::downgrade(&shared), has_moved, timing.renew_every()));
        shared.task.get_or_init(|| task.abort_handle());
        Ok(Self(Locker::new(ShardedBackend { shared })))
    }

    /// Returns the slot of `key`, and the cluster that this locker currently routes the slot to.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`]: `key` is not a valid key.
    pub fn find(&self, key: &str) -> Result<(Slot, ClusterName)> {
        let slot = Slot::of(&Key::new(key)?);
        Ok((slot, self.0.backend().shared.route(slot)))
    }
}

/// The first pause of a waiter between two looks at the holds that block its key. Each further pause is twice as long,
/// up to half the TTL.
const FIRST_LOOK: Duration = Duration::from_secs(1);

/// The pause before a waiter asks again at a cluster to which it has followed its slot.
const RETRY: Duration = Duration::from_millis(100);

/// The outcome of an acquire: `None` if the key is held.
type AcquireResult = Result<Option<LockGuard>>;

impl ShardedBackend {
    /// Acquires `key` on the cluster of its slot, and follows the slot if it has moved.
    async fn acquire(&self, key: &Key, patience: Duration, waits: bool) -> AcquireResult {
        self.shared.check_open()?;
        let slot = Slot::of(key);
        let mut refusals = Refusals::within(patience);
        loop {
            let cluster = self.shared.route(slot);
            let member = self.shared.members.get(&cluster).await;
            let asked = BootInstant::now();
            let answer = match member {
                Ok(member) if waits => self.wait_at(&member, slot, key, refusals.are_any()).await,
                Ok(member) => self.try_at(&member, slot, key).await,
                Err(error) => Err(error),
            };
            match answer {
                Ok(guard) => {
                    let keeps = || Arc::clone(&self.shared) as Arc<dyn Any + Send + Sync>;
                    return Ok(guard.map(|guard| self.shared.holds.add(keeps(), cluster, guard)));
                }
                Err(error) => match NotOpen::of(&error) {
                    Some(refusal) => {
                        let took = BootInstant::now().since(asked);
                        refusals.follow(&self.shared, key, refusal, took).await?;
                    }
                    None if error.is_transient() && leave(&self.shared, slot, &cluster).await => {}
                    None if error.is_transient() && waits && refusals.are_recent() => {
                        time::sleep(RETRY).await
                    }
                    None => return Err(error),
                },
            }
        }
    }

    /// Tries for a key, and tries once more if the key may be free after a look at its holds: the first try may have
    /// been refused by the copy of a hold that was released before.
    async fn try_at(&self, member: &Member, slot: Slot, key: &Key) -> AcquireResult {
        let answer = member.locks.backend().try_lock(key.clone()).await?;
        if answer.is_some()
            || !member.may_have_copies(slot)
            || !drain_key(&self.shared.members, member, slot, key).await.unwrap_or(false)
        {
            return Ok(answer);
        }
        member.locks.backend().try_lock(key.clone()).await
    }

    /// Waits for a key. Meanwhile looks now and then at the holds that block the key, and frees copies whose originals
    /// are gone. A waiter that `was_refused` may have followed its slot because the original is gone, and looks sooner.
    async fn wait_at(&self, member: &Member, slot: Slot, key: &Key, was_refused: bool) -> AcquireResult {
        let longest = self.shared.timing.ttl() / 2;
        let draining = async {
            let mut pause = longest.min(if was_refused { FIRST_LOOK / 8 } else { FIRST_LOOK });
            loop {
                time::sleep(pause).await;
                pause = longest.min(pause * 2);
                if let Err(error) = drain_key(&self.shared.members, member, slot, key).await {
                    tracing::debug!(?key, %error, "cannot check whether a migrated lock is still held");
                }
            }
        };
        tokio::select! {
            biased;
            locked = member.locks.backend().lock(key.clone()) => locked.map(Some),
            () = draining => unreachable!("it never ends"),
        }
    }
}

impl Backend for ShardedBackend {
    fn capabilities(&self) -> Capabilities {
        self.shared.capabilities
    }

    async fn try_lock(&self, key: Key) -> AcquireResult {
        let patience = self.shared.timing.request_timeout();
        self.acquire(&key, patience, false).await
    }

    async fn close(&self) {
        self.shared.close().await;
    }

    fn inspect(&self) -> Option<Inspector<'_>> {
        Some(Inspector::new(self))
    }
}

impl WaitingBackend for ShardedBackend {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        let patience = self.shared.timing.ttl();
        let waiting = self.acquire(&key, patience, true);
        let locked = tokio::select! {
            biased;
            locked = waiting => locked?,
            error = self.shared.closed() => return Err(error.with_key(&key)),
        };
        locked.ok_or_else(|| {
            Error::new(ErrorKind::Unexpected, "the wait finished without acquiring the lock").with_key(&key)
        })
    }
}

lock_core::deref_to_locker!(ShardedLocker, ShardedBackend, new);

impl fmt::Debug for ShardedBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardedBackend").finish_non_exhaustive()
    }
}
