//! The suite that every backend must pass, over several clusters while slots move all the time.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::{Capabilities, Scope, TokenOrder, Waiting};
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

/// What an operator does by hand on one kind of clusters.
pub(crate) trait Operator: Send + Sync + 'static {
    const NAME: &'static str;
    const KIND: Kind;

    /// How many properties run at once.
    const CONCURRENCY: usize = 8;

    /// The variables that name clusters which were given.
    const GIVEN: &'static [&'static str] = &[];

    /// Returns the entries for `key` in their order, as all servers agree.
    async fn places(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>>;

    /// Deletes some of them.
    async fn delete(servers: &[String], places: &[String]) -> Result<()>;
}

/// Two clusters, or three where `LOCK_TEST_THREE_CLUSTERS` is set, since so many servers are much for a small machine;
/// and a mover that never rests. It is dropped first, while it still has servers to ask.
pub(crate) struct Sharded<O> {
    moves: Moves,
    fronts: Vec<Front>,
    urls: Vec<Vec<String>>,
    /// Empty, if they were given.
    own: Vec<Servers>,
    _operator: std::marker::PhantomData<O>,
}

/// Moves slots from cluster to cluster until it is dropped.
struct Moves {
    stop: Arc<AtomicBool>,
    slots: Arc<MovingSlots>,
    runtime: runtime::Handle,
    thread: Option<JoinHandle<()>>,
}

struct MovingSlots {
    mover: Mover,
    /// One for each slot, locked while the slot moves.
    moving: Vec<Arc<Mutex<()>>>,
}

impl Moves {
    fn start(map: ShardMap, prefix: &str) -> Result<Self> {
        // Servers that have just started, beside others that do, take their time.
        let (ttl, patience) = (scaled(Duration::from_secs(15)), scaled(Duration::from_millis(4500)));
        let options = Options::default().with_prefix(prefix).with_ttl(ttl).with_request_timeout(patience);
        let runtime = new_runtime()?;
        let mover = runtime.block_on(async {
            let mover = Mover::connect(map, options).await?;
            mover.init().await?;
            anyhow::Ok(mover)
        })?;
        let slots = Arc::new(MovingSlots { mover, moving: Slot::all().map(|_| Arc::default()).collect() });
        let (stop, handle) = (Arc::new(AtomicBool::new(false)), runtime.handle().clone());
        let (moving, stopped) = (Arc::clone(&slots), Arc::clone(&stop));
        let work = move || runtime.block_on(move_for_ever(&moving, &stopped));
        Ok(Self { stop, slots, runtime: handle, thread: Some(thread::spawn(work)) })
    }

    /// Lets the slot of a key rest until the returned value is dropped. A hold in a slot that moves is on two clusters,
    /// and what is left of one that was released is the mover's to free; at rest, there is neither.
    async fn rest(&self, key: &Key) -> OwnedMutexGuard<()> {
        let (slots, slot) = (Arc::clone(&self.slots), Slot::of(key));
        let resting = Arc::clone(&slots.moving[slot.index()]).lock_owned().await;
        // What was begun may wait for the lease of a holder that died.
        let ending =
            async move { time::timeout(scaled(Duration::from_secs(1)), slots.mover.resume(slot, &())).await };
        let _ = self.runtime.spawn(ending).await;
        resting
    }
}

async fn move_for_ever(slots: &MovingSlots, stop: &AtomicBool) {
    let mover = &slots.mover;
    let map = mover.map().await.expect("the map is in this process");
    let names: Vec<_> = map.clusters().collect();
    for round in 1_usize.. {
        for slot in Slot::all() {
            loop {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                let _moving = slots.moving[slot.index()].lock().await;
                let moving = async {
                    mover.resume(slot, &()).await?;
                    mover.move_slot(slot, names[(slot.index() + round) % names.len()], &()).await
                };
                // A drain may last, and the slot is open meanwhile. A move that stopped servers broke off may have left
                // it open nowhere, so that is the first to go on.
                let moved = time::timeout(scaled(Duration::from_secs(10)), moving).await;
                if !matches!(moved, Ok(Err(error)) if error.is_transient()) {
                    break;
                }
                time::sleep(Duration::from_millis(20)).await; // why: servers that were stopped need a moment
            }
        }
    }
}

impl Drop for Moves {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

fn new_runtime() -> Result<runtime::Runtime> {
    Ok(runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?)
}

impl<O: Operator> Sharded<O> {
    /// The map over clusters with these servers.
    fn map<'a>(clusters: impl IntoIterator<Item = &'a str>) -> lock_sharded::Result<ShardMap> {
        let named = |(index, urls): (usize, _)| (format!("c{index}"), O::KIND.address(urls));
        ShardMap::even(clusters.into_iter().enumerate().map(named))
    }

    /// Does what an operator does by hand on each cluster, in a runtime of its own: the suite counts the tasks in that
    /// of a property.
    fn by_hand<T>(&self, work: impl AsyncFn(&[String]) -> Result<T>) -> Result<Vec<T>> {
        block_in_place(|| {
            let runtime = new_runtime()?;
            self.urls.iter().map(|urls| runtime.block_on(work(urls))).collect()
        })
    }

    /// The entries for `key` on all clusters, those of each in their order.
    fn places(&self, key: &Key) -> Result<Vec<String>> {
        let places = self.by_hand(async |servers| O::places(servers, self.fronts[0].prefix(), key).await)?;
        Ok(places.concat())
    }
}

impl<O: Operator> Fixture for Sharded<O> {
    const NAME: &'static str = O::NAME;
    const CAPABILITIES: Capabilities = Capabilities::new(
        Scope::Servers,
        Waiting::Notified,
        match O::KIND {
            Kind::Etcd | Kind::Zk => TokenOrder::Cluster,
            Kind::Redis | Kind::Redlock => TokenOrder::ServerData,
        },
    );
    const CONCURRENCY: usize = O::CONCURRENCY;

    async fn start() -> Result<Self> {
        let clusters = if env::var_os("LOCK_TEST_THREE_CLUSTERS").is_some() { 3 } else { 2 };
        let given = O::GIVEN.iter().filter_map(|variable| given::urls(variable));
        let mut urls: Vec<Vec<_>> = given.take(clusters).collect();
        let own = (urls.len()..clusters).map(|_| block_in_place(|| Servers::start(O::KIND)));
        let own = own.collect::<Result<Vec<_>>>()?;
        urls.extend(own.iter().map(Servers::urls));
        let fronts = urls.iter().map(Front::of).collect::<Result<Vec<_>>>()?;
        let joined: Vec<_> = urls.iter().map(|urls| urls.join(",")).collect();
        let map = Self::map(joined.iter().map(String::as_str))?;
        let moves = block_in_place(|| Moves::start(map, fronts[0].prefix()))?;
        Ok(Self { moves, fronts, urls, own, _operator: std::marker::PhantomData })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        let _resting = self.moves.rest(key).await;
        Ok(self.places(key)?.len())
    }

    fn address(&self) -> Option<String> {
        let urls: Vec<_> = self.fronts.iter().map(Front::urls).collect();
        Some(format!("{} {}", self.fronts[0].prefix(), urls.join(" ")))
    }

    /// Each client has the first map, which is old at once.
    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, urls) = address.split_once(' ').unwrap_or_default();
        let options = options.clone().with_prefix(prefix);
        Ok(ShardedLocker::connect(Self::map(urls.split(' '))?, options).await?.into())
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        let _resting = self.moves.rest(key).await;
        let places = self.places(key)?;
        places.first().context("nobody holds the key")?;
        self.by_hand(async |servers| O::delete(servers, &places).await).map(drop)
    }

    async fn pin(&self, key: &Key) -> Box<dyn Send> {
        Box::new(self.moves.rest(key).await)
    }

    async fn connections(&self) -> Result<usize> {
        Ok(self.fronts.iter().map(Front::open_connections).sum())
    }

    fn may_stop(&self) -> bool {
        self.own.len() == self.urls.len()
    }

    fn grants_without_data(&self) -> bool {
        false
    }

    async fn pause(&self) -> Result<()> {
        block_in_place(|| self.own.iter().try_for_each(Servers::pause))
    }

    async fn resume(&self) -> Result<()> {
        block_in_place(|| self.own.iter().try_for_each(Servers::resume))
    }

    async fn restart(&self, data: Data) -> Result<()> {
        block_in_place(|| match data {
            Data::Kept => self.own.iter().try_for_each(Servers::restart),
            Data::Erased => self.own.iter().try_for_each(Servers::wipe),
        })
    }
}
