//! The locker that users call.
//!
//! An acquire is sent to the cluster that this locker has cached for the key's slot (`Shared::route`). A stale route is
//! safe, because a cluster checks that the slot is open in the same atomic step that grants the lock. It only costs a
//! round trip. There are four possible outcomes:
//!
//! 1. The lock is granted. The cluster's guard is wrapped in a hold that can migrate with its slot (`hold.rs`).
//! 2. The slot is not open there. The response redirects the acquire (`routing.rs`), which starts again.
//! 3. The cluster is unreachable. If the map lists another cluster and that one responds, the acquire starts again
//!    there. Otherwise it fails, except that a waiter first retries for one TTL.
//! 4. The key is held. After a migration, the lock may be a copy whose original has been released, and which no mover
//!    has deleted yet. The acquire therefore checks the original, deletes the copy if the original is gone
//!    (`drain.rs`), and retries once. Waiters repeat this check periodically (`drain_checks.rs`).

use std::{any::Any, fmt, sync::Arc, time::Duration};

use futures_util::future::{OptionFuture, join, join_all};
use lock_core::{
    Error, ErrorKind, Key, LockGuard, Locker, Options, Result,
    backend::{
        Backend, BootInstant, Effect, Inspector, LeaseTiming, Precompiled, RetryPolicy, WaitingBackend,
    },
    inspect::Capabilities,
    movable::{ClusterName, Epoch, Marker, NotOpen, Slot},
};
use tokio::time;

use crate::{
    cluster::{Cluster, Member},
    drain::drain_key,
    map::ShardMap,
    map_source::MapSource,
    members::Members,
    relocation::relocate,
    routing::{Redirects, fail_over},
    state::{Shared, combined_capabilities},
    status::SlotStatus,
    survey::{learn, survey_periodically},
};

/// A locker that spreads its keys over several clusters. It is cheap to clone, and clones share their connections.
///
/// It dereferences to [`Locker`], which has the methods such as `lock`, `try_lock`, `lock_timeout` and `close`.
///
/// To observe a locker, import `Observer` from `lock_sharded::lock_core`. `lock_sharded::observe::Observer` is a
/// different trait.
///
/// # Guarantees
///
/// In addition to the [main guarantees](crate#guarantees-and-failovers):
///
/// - **A key is free as soon as its release has returned**, even during a migration.
/// - **No step of a migration depends on clients cooperating.** The servers reject requests that come from an outdated
///   map, an outdated client, or a migration tool that was presumed dead.
///
/// `capabilities()` reports `Notified` and never `Fifo`, because waiters queue again when their slot migrates. It
/// reports the token order of the weakest cluster.
///
/// A token is `epoch << 53 | the cluster's own token`, where the slot's epoch increases with every migration. In epoch
/// 0, tokens are the same as without sharding.
///
/// # Limits
///
/// **A lock is lost if its cluster is unreachable for longer than the lease**, whether or not its slot is migrating.
///
/// **A semaphore has no queue of its own**, so a waiting process queues for every permit, and the order only applies to
/// each permit separately. On etcd and ZooKeeper, a waiter that crashes delays all permits for one TTL.
///
/// **If a minority of a Redlock cluster loses its data**, those servers stop voting until the longest lease has expired
/// and every migrated lock has been taken over by its holder. They vote again the next time the cluster is used.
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
    /// What this backend supports and guarantees on any clusters. If all of them are etcd or ZooKeeper, a connected
    /// locker reports the stronger [`TokenOrder::Cluster`](crate::inspect::TokenOrder::Cluster).
    pub const CAPABILITIES: Capabilities = crate::state::CAPABILITIES;

    /// Connects to every cluster in the map, and reads which slots each has open.
    ///
    /// If a cluster is unreachable, this waits for its timeout and logs a warning. Only the keys on that cluster are
    /// then unavailable, until it responds again.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: the map, a URL in it, or the options are invalid.
    /// - [`ErrorKind::Unavailable`]: the map is unreachable, or all clusters are.
    /// - Any other error that the backend of a cluster with slots returns when it connects.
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
        options.reject_offline_start("lock-sharded")?;
        let members = Members::new(map.into(), clusters, options)?;
        Self::connect_to(members, timing).await
    }

    #[inline(never)]
    fn connect_to(members: Members, timing: LeaseTiming) -> Precompiled<'static, Result<Self>> {
        Precompiled::new(async move {
            let map = members.map().await?;
            // Reading markers can require a handshake that writes to the servers.
            let surveys = !members.options.is_inspect_only();
            let statuses = SlotStatus::read_all(&members, map.clusters().filter(|_| surveys));
            let (capabilities, statuses) = join(connect_all(&members, &map), statuses).await;
            let runtime = members.runtime.clone();
            let shared = Arc::new(Shared::new(members, timing, &map, capabilities?));
            learn(&shared, &map, &statuses).await;
            let (weak, interval) = (Arc::downgrade(&shared), timing.renew_every());
            let relocation = relocate(weak.clone(), Arc::clone(&shared.route_changed), interval);
            let survey = surveys.then(|| survey_periodically(weak, map, interval));
            let task = runtime.spawn(join(relocation, OptionFuture::from(survey)));
            shared.task.get_or_init(|| task.abort_handle());
            Ok(Self(Locker::new(ShardedBackend { shared })))
        })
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

/// Connects to the clusters in `map`, and returns the capabilities of those that have slots.
async fn connect_all(members: &Members, map: &ShardMap) -> Result<Capabilities> {
    let results = join_all(map.clusters().map(|name| members.get(name))).await;
    let is_any_connected = results.iter().any(Result::is_ok);
    let mut capabilities = Vec::new();
    for (cluster, result) in map.clusters().zip(results) {
        let has_slots = Slot::all().any(|slot| map.home(slot) == cluster);
        match &result {
            Ok(_) => {}
            Err(error) if has_slots && !(is_any_connected && error.is_transient()) => {
                return Err(error.clone());
            }
            Err(error) => {
                tracing::warn!(%cluster, %error, "cannot connect to a cluster; continuing with the others")
            }
        }
        capabilities.extend(has_slots.then(|| result.ok().map(|member| member.locks.capabilities())));
    }
    Ok(combined_capabilities(capabilities.into_iter()))
}

/// The delay before a waiter first checks whether a stale copy blocks its key. It doubles after each check, up to half
/// the TTL.
const FIRST_DRAIN_DELAY: Duration = Duration::from_secs(1);

/// The outcome of an acquire: `None` if the key is held.
type AcquireResult = Result<Option<LockGuard>>;

impl ShardedBackend {
    /// Acquires `key` on the cluster of its slot, and follows the slot if it has moved.
    async fn acquire(&self, key: &Key, timeout: Duration, should_wait: bool) -> AcquireResult {
        self.shared.check_open()?;
        let slot = Slot::of(key);
        let mut redirects = Redirects::new(timeout);
        let mut retries = self.shared.retry_policy.retries();
        loop {
            let cluster = self.shared.route(slot);
            let member = self.shared.members.get(&cluster).await;
            let started_at = BootInstant::now();
            let result = match &member {
                Ok(member) if should_wait => {
                    self.wait_at(&cluster, member, key, redirects.was_redirected()).await
                }
                Ok(member) => self.try_at(member, slot, key).await,
                Err(error) => Err(error.clone()),
            };
            let result = match result {
                Ok(Some(guard)) => self.check_epoch(slot, guard).await.map(Some),
                result => result,
            };
            let error = match result {
                Ok(None) if should_wait => continue,
                Ok(guard) => {
                    self.shared.retry_policy.record_success();
                    let keep_alive = || Arc::clone(&self.shared) as Arc<dyn Any + Send + Sync>;
                    return Ok(guard.map(|guard| self.shared.holds.add(keep_alive(), cluster, guard)));
                }
                Err(error) => error,
            };
            let error = match NotOpen::of(&error) {
                Some(not_open) => {
                    let latency = BootInstant::now().since(started_at);
                    // The waiter was queued on this cluster, so earlier failures have passed.
                    if latency > self.shared.timing.request_timeout() {
                        retries = self.shared.retry_policy.retries();
                    }
                    match redirects.follow(&self.shared, key, not_open, latency).await {
                        Ok(()) => continue,
                        Err(error) if should_wait && !redirects.has_timed_out() => error,
                        Err(error) => return Err(error),
                    }
                }
                None if error.is_transient() && fail_over(&self.shared, slot, &cluster).await => continue,
                // Once a cluster is connected, its own locker retries failures.
                None if should_wait && member.is_err() => error,
                None => return Err(error),
            };
            retries.pause(error.with_key(key)).await?;
        }
    }

    /// Releases `guard` if the slot has been open in a later epoch than that of its token. Either the cluster has
    /// returned to an earlier state, or its response was slower than a migration.
    async fn check_epoch(&self, slot: Slot, guard: LockGuard) -> Result<LockGuard> {
        let epoch = Epoch::of(guard.fencing_token());
        if self.shared.record_epoch(slot, epoch) {
            return Ok(guard);
        }
        // If this fails, the release continues in the background.
        let _ = Box::pin(guard.release()).await;
        Err(NotOpen { slot, marker: Some(Marker::Open { epoch }) }.error(Effect::None))
    }

    /// Tries to lock `key` on one cluster. The copy of an already released lock can block the first attempt, so this
    /// deletes such copies, and retries once if the key may be free afterward.
    async fn try_at(&self, member: &Member, slot: Slot, key: &Key) -> AcquireResult {
        let guard = member.locks.backend().try_lock(key.clone()).await?;
        if guard.is_some()
            || !member.may_have_copies(slot)
            || !drain_key(&self.shared.members, member, slot, key).await.unwrap_or(false)
        {
            return Ok(guard);
        }
        member.locks.backend().try_lock(key.clone()).await
    }

    /// Waits for `key` on one cluster, and periodically deletes copies of it whose originals are gone. A redirected
    /// waiter checks sooner, because the release of the original may be what caused the redirect.
    ///
    /// Returns `None` if such a check fails and the slot can be routed to another cluster.
    async fn wait_at(
        &self,
        cluster: &ClusterName,
        member: &Member,
        key: &Key,
        was_redirected: bool,
    ) -> AcquireResult {
        let delay = if was_redirected { FIRST_DRAIN_DELAY / 8 } else { FIRST_DRAIN_DELAY };
        let checks = || {
            drain_periodically(Arc::clone(&self.shared), cluster.clone(), member.clone(), key.clone(), delay)
        };
        tokio::select! {
            biased;
            result = member.locks.backend().lock(key.clone()) => result.map(Some),
            () = self.shared.drain_checks.run(cluster, key, &self.shared.members.runtime, checks) => Ok(None),
        }
    }
}

/// Keeps deleting stale copies of `key`, until that fails and the slot can be routed to another cluster.
async fn drain_periodically(
    shared: Arc<Shared>,
    cluster: ClusterName,
    member: Member,
    key: Key,
    mut delay: Duration,
) {
    let slot = Slot::of(&key);
    loop {
        delay = delay.min(shared.timing.ttl() / 2);
        time::sleep(delay).await;
        delay *= 2;
        if let Err(error) = drain_key(&shared.members, &member, slot, &key).await {
            tracing::debug!(?key, %error, "cannot check whether a migrated lock is still held");
            if error.is_transient() && Box::pin(fail_over(&shared, slot, &cluster)).await {
                return;
            }
        }
    }
}

impl Backend for ShardedBackend {
    fn capabilities(&self) -> Capabilities {
        self.shared.capabilities
    }

    #[inline(never)]
    fn try_lock(&self, key: Key) -> impl Future<Output = AcquireResult> + Send {
        Precompiled::new(async move {
            let timeout = self.shared.timing.request_timeout();
            self.acquire(&key, timeout, false).await
        })
    }

    #[inline(never)]
    fn close(&self) -> impl Future<Output = ()> + Send {
        Precompiled::new(self.shared.close())
    }

    fn retry_policy(&self) -> &RetryPolicy {
        &self.shared.retry_policy
    }

    #[inline(never)]
    fn inspect(&self) -> Option<Inspector<'_>> {
        Some(Inspector::new(self))
    }
}

impl WaitingBackend for ShardedBackend {
    #[inline(never)]
    fn lock(&self, key: Key) -> impl Future<Output = Result<LockGuard>> + Send {
        Precompiled::new(async move {
            let timeout = self.shared.timing.ttl();
            let acquire = self.acquire(&key, timeout, true);
            let guard = tokio::select! {
                biased;
                result = acquire => result?,
                error = self.shared.closed() => return Err(error.with_key(&key)),
            };
            guard.ok_or_else(|| {
                Error::new(ErrorKind::Unexpected, "the wait finished without acquiring the lock")
                    .with_key(&key)
            })
        })
    }
}

lock_core::deref_to_locker!(ShardedLocker, ShardedBackend, new);

impl fmt::Debug for ShardedBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardedBackend").finish_non_exhaustive()
    }
}
