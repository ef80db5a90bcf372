//! The conformance fixture: several clusters, between which slots are migrated continuously.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::inspect::{Capabilities, Scope, TokenOrder, Waiting};
use lock_sharded::{AnyLocker, Key, Mover, Options, ShardMap, ShardedLocker, Slot};
use test_cluster::{
    given::{self, Front},
    scaled,
};
use tokio::{
    runtime,
    sync::{Mutex, OwnedMutexGuard},
    task::block_in_place,
    time,
};

use crate::servers::{Kind, Servers};

/// How long a mover pauses after each slot, unless `LOCK_TEST_NONSTOP_MOVER` is set. Without a pause it finds more
/// races, but every fixture keeps a core busy.
const PAUSE: Duration = Duration::from_millis(20);

/// The number of held locks that the movers of this process have migrated.
pub(crate) static MOVED_LOCKS: AtomicUsize = AtomicUsize::new(0);

/// Direct access to the data on one backend's clusters, without a locker.
pub(crate) trait ClusterAdmin: Send + Sync + 'static {
    const NAME: &'static str;
    const KIND: Kind;

    /// How many tests run concurrently.
    const CONCURRENCY: usize = 8;

    /// The environment variables that can contain the URLs of existing clusters.
    const URL_VARIABLES: &'static [&'static str] = &[];

    /// Returns the entries for `key` that the servers agree on, in queue order.
    async fn entries(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>>;

    /// Deletes `entries` from the servers.
    async fn delete(servers: &[String], entries: &[String]) -> Result<()>;
}

/// Several clusters and a mover that runs while any client is connected.
///
/// There are two clusters by default, because more servers can overload a small machine. Set `LOCK_TEST_THREE_CLUSTERS`
/// for three. The mover is dropped first, while its servers are still running.
pub(crate) struct Sharded<A> {
    mover: BackgroundMover,
    fronts: Arc<[Front]>,
    urls: Vec<Vec<String>>,
    /// The clusters that this fixture started, which excludes existing ones.
    owned: Vec<Servers>,
    _admin: std::marker::PhantomData<A>,
}

/// Moves slots from cluster to cluster until it is dropped.
struct BackgroundMover {
    stop: Arc<AtomicBool>,
    slots: Arc<MovingSlots>,
    runtime: runtime::Handle,
    thread: Option<JoinHandle<()>>,
}

struct MovingSlots {
    mover: Mover,
    /// One mutex per slot, which is locked while the slot is being migrated.
    slot_locks: Vec<Arc<Mutex<()>>>,
}

impl BackgroundMover {
    fn start(map: ShardMap, fronts: Arc<[Front]>) -> Result<Self> {
        // Newly started servers respond slowly while other tests are starting theirs.
        let ttl = scaled(Duration::from_secs(15));
        let timeout = scaled(Duration::from_millis(4500));
        let options =
            Options::default().with_prefix(fronts[0].prefix()).with_ttl(ttl).with_request_timeout(timeout);
        let runtime = new_runtime()?;
        let mover = runtime.block_on(async {
            let mover = Mover::connect(map, options).await?;
            mover.init().await?;
            anyhow::Ok(mover)
        })?;
        let slots =
            Arc::new(MovingSlots { mover, slot_locks: Slot::all().map(|_| Arc::default()).collect() });
        let stop = Arc::new(AtomicBool::new(false));
        let handle = runtime.handle().clone();
        let thread_slots = Arc::clone(&slots);
        let thread_stop = Arc::clone(&stop);
        let work = move || runtime.block_on(migrate_until_stopped(&thread_slots, &fronts, &thread_stop));
        Ok(Self { stop, slots, runtime: handle, thread: Some(thread::spawn(work)) })
    }

    /// Stops migrating the slot of `key` until the returned guard is dropped.
    ///
    /// During a migration, a held lock is on two clusters, and a released lock leaves a copy for the mover to delete.
    /// Neither happens while the slot is pinned.
    async fn pin_slot(&self, key: &Key) -> OwnedMutexGuard<()> {
        let slots = Arc::clone(&self.slots);
        let slot = Slot::of(key);
        let pinned = Arc::clone(&slots.slot_locks[slot.index()]).lock_owned().await;
        // Use a timeout, because an unfinished migration may be waiting for the lease of a crashed holder.
        let resume =
            async move { time::timeout(scaled(Duration::from_secs(1)), slots.mover.resume(slot, &())).await };
        let _ = self.runtime.spawn(resume).await;
        pinned
    }
}

async fn migrate_until_stopped(slots: &MovingSlots, fronts: &[Front], stop: &AtomicBool) {
    let mover = &slots.mover;
    let map = mover.map().await.expect("the map is in this process");
    let names: Vec<_> = map.clusters().collect();
    let pauses = env::var_os("LOCK_TEST_NONSTOP_MOVER").is_none();
    for round in 1_usize.. {
        for slot in Slot::all() {
            while fronts.iter().all(|front| front.open_connections() == 0) && !stop.load(Ordering::Relaxed) {
                time::sleep(PAUSE).await; // why: the suite keeps unused fixtures for later properties
            }
            loop {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                let _slot_lock = slots.slot_locks[slot.index()].lock().await;
                let migrate = async {
                    mover.resume(slot, &()).await?;
                    mover.move_slot(slot, names[(slot.index() + round) % names.len()], &()).await
                };
                // A slow drain can be left unfinished, because the slot is open. But if stopped servers interrupted the
                // migration, the slot may not be open anywhere, so retry it before moving on.
                let result = time::timeout(scaled(Duration::from_secs(10)), migrate).await;
                if let Ok(Ok(moved)) = &result {
                    MOVED_LOCKS.fetch_add(moved.copied, Ordering::Relaxed);
                }
                if !matches!(result, Ok(Err(error)) if error.is_transient()) {
                    break;
                }
                time::sleep(Duration::from_millis(20)).await; // why: servers that were stopped need a moment
            }
            if pauses {
                time::sleep(PAUSE).await; // why: leaves the CPU to the tests
            }
        }
    }
}

impl Drop for BackgroundMover {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

fn new_runtime() -> Result<runtime::Runtime> {
    Ok(runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?)
}

impl<A: ClusterAdmin> Sharded<A> {
    /// Builds the map from the server URLs of each cluster.
    fn map<'a>(clusters: impl IntoIterator<Item = &'a str>) -> lock_sharded::Result<ShardMap> {
        let named = |(index, urls): (usize, _)| (format!("c{index}"), A::KIND.address(urls));
        ShardMap::even(clusters.into_iter().enumerate().map(named))
    }

    /// Runs `work` on each cluster. This uses a separate runtime, because the suite counts the tasks in the test's
    /// runtime.
    fn on_each_cluster<T>(&self, work: impl AsyncFn(&[String]) -> Result<T>) -> Result<Vec<T>> {
        block_in_place(|| {
            let runtime = new_runtime()?;
            self.urls.iter().map(|urls| runtime.block_on(work(urls))).collect()
        })
    }

    /// Returns the entries for `key` on all clusters, in queue order within each cluster.
    fn entries(&self, key: &Key) -> Result<Vec<String>> {
        let entries =
            self.on_each_cluster(async |servers| A::entries(servers, self.fronts[0].prefix(), key).await)?;
        Ok(entries.concat())
    }
}

impl<A: ClusterAdmin> Fixture for Sharded<A> {
    const NAME: &'static str = A::NAME;
    const CAPABILITIES: Capabilities = Capabilities::new(
        Scope::Servers,
        Waiting::Notified,
        match A::KIND {
            Kind::Etcd | Kind::Zk => TokenOrder::Cluster,
            Kind::Redis | Kind::Redlock => TokenOrder::ServerData,
        },
    )
    .with_listing_only();
    const CONCURRENCY: usize = A::CONCURRENCY;

    async fn start() -> Result<Self> {
        let clusters = if env::var_os("LOCK_TEST_THREE_CLUSTERS").is_some() { 3 } else { 2 };
        let given = A::URL_VARIABLES.iter().filter_map(|variable| given::urls(variable));
        let mut urls: Vec<Vec<_>> = given.take(clusters).collect();
        let owned = (urls.len()..clusters).map(|_| block_in_place(|| Servers::start(A::KIND)));
        let owned = owned.collect::<Result<Vec<_>>>()?;
        urls.extend(owned.iter().map(Servers::urls));
        let fronts = urls.iter().map(Front::of).collect::<Result<Arc<[_]>>>()?;
        let joined: Vec<_> = urls.iter().map(|urls| urls.join(",")).collect();
        let map = Self::map(joined.iter().map(String::as_str))?;
        let mover = block_in_place(|| BackgroundMover::start(map, Arc::clone(&fronts)))?;
        Ok(Self { mover, fronts, urls, owned, _admin: std::marker::PhantomData })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        let _pinned = self.mover.pin_slot(key).await;
        Ok(self.entries(key)?.len())
    }

    fn address(&self) -> Option<String> {
        let urls: Vec<_> = self.fronts.iter().map(Front::urls).collect();
        Some(format!("{} {}", self.fronts[0].prefix(), urls.join(" ")))
    }

    /// Every client uses the initial map, which becomes stale immediately.
    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, urls) = address.split_once(' ').unwrap_or_default();
        let options = options.clone().with_prefix(prefix);
        Ok(ShardedLocker::connect(Self::map(urls.split(' '))?, options).await?.into())
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        let _pinned = self.mover.pin_slot(key).await;
        let entries = self.entries(key)?;
        entries.first().context("the key is not held")?;
        self.on_each_cluster(async |servers| A::delete(servers, &entries).await).map(drop)
    }

    async fn pin(&self, key: &Key) -> Box<dyn Send> {
        Box::new(self.mover.pin_slot(key).await)
    }

    async fn connections(&self) -> Result<usize> {
        Ok(self.fronts.iter().map(Front::open_connections).sum())
    }

    fn may_stop(&self) -> bool {
        self.owned.len() == self.urls.len()
    }

    fn grants_without_data(&self) -> bool {
        false
    }

    async fn pause(&self) -> Result<()> {
        block_in_place(|| self.owned.iter().try_for_each(Servers::pause))
    }

    async fn resume(&self) -> Result<()> {
        block_in_place(|| self.owned.iter().try_for_each(Servers::resume))
    }

    async fn restart(&self, data: Data) -> Result<()> {
        block_in_place(|| match data {
            Data::Kept => self.owned.iter().try_for_each(Servers::restart),
            Data::Erased => self.owned.iter().try_for_each(Servers::wipe),
        })
    }
}
