//! Initialization and use of a deployment's clusters outside of migrations.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lock_any::Address;
use lock_conformance::{assert_rejected, log};
use lock_etcd::etcd_client::{Client, GetOptions};
use lock_sharded::{ErrorKind, Mover, OptionalExt, ShardMap, ShardedLocker};
use test_cluster::{Etcd, Redis, ZooKeeper};
use tokio::{task::block_in_place, time};

use crate::{
    deployment::{Deployment, HELD, options, tests},
    servers::{Kind, Servers},
};

tests! {
    init_rejects_a_map_that_omits_a_cluster_with_slots
    holders_are_listed_from_all_clusters
    init_adds_missing_redirects
    an_init_can_be_interrupted
    unmigrated_slots_need_no_extra_requests
    ordinary_and_sharded_locks_cannot_share_a_prefix
    a_slot_runs_out_of_epochs_after_a_warning
}

async fn mover(map: &ShardMap) -> Result<Mover> {
    Ok(Mover::connect(map.clone(), options()).await?)
}

/// A cluster can only be removed from the map after its slots have been migrated away.
async fn init_rejects_a_map_that_omits_a_cluster_with_slots() -> Result<()> {
    let (redis, etcd) = block_in_place(|| anyhow::Ok((Redis::start()?, Etcd::start()?)))?;
    let only_a = ShardMap::even([("a", redis.url())])?;
    let both = only_a.clone().with_cluster("b", format!("etcd:{}", etcd.url()))?;
    let both = both.with_slots("b", &"254-255".parse()?)?;
    ensure!(mover(&both).await?.init().await? == 256);
    assert_rejected(mover(&only_a).await?.init().await, ErrorKind::UnsafeConfig, "no cluster b");

    let operator = mover(&both).await?;
    ensure!(operator.init().await? == 0 && operator.verify().await?.is_empty());
    for slot in both.slots_on("b")?.iter() {
        ensure!(operator.came_from(*slot).await.is_err(), "the slot should have no migration history");
        operator.move_slot(*slot, &both.named("a")?, &()).await?;
    }
    let operator = mover(&only_a).await?;
    ensure!(operator.init().await? == 0 && operator.verify().await?.is_empty());
    Ok(())
}

async fn holders_are_listed_from_all_clusters() -> Result<()> {
    let (redis, etcd) = block_in_place(|| anyhow::Ok((Redis::start()?, Etcd::start()?)))?;
    let map = ShardMap::even([("a", redis.url()), ("b", format!("etcd:{}", etcd.url()))])?;
    mover(&map).await?.init().await?;
    let locks = ShardedLocker::connect(map, options().with_name("billing")).await?;
    let held = locks.lock_all((0..20).map(|number| format!("orders/{number}"))).await?;
    let mut after = None::<String>;
    let mut seen = 0;
    loop {
        let page = locks.holders(after.as_deref()).await?;
        for holder in &page.holders {
            let key = holder.key.as_str();
            ensure!(holder.identity.is_some(), "{holder:?}");
            ensure!(held.fencing_token(key) == Some(holder.fencing_token), "{holder:?}");
            ensure!(
                locks.holder(key).await?.context("the lock should be held")?.id == holder.id,
                "{holder:?}"
            );
        }
        seen += page.holders.len();
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    ensure!(seen == 20, "{seen} of 20 holders were listed");
    Ok(held.release().await?)
}

/// Two clusters with half of the slots each, which are not open yet.
fn start_two_clusters() -> Result<([Etcd; 2], ShardMap)> {
    let clusters = block_in_place(|| anyhow::Ok([Etcd::start()?, Etcd::start()?]))?;
    let [a, b] = clusters.each_ref().map(|etcd| format!("etcd:{}", etcd.url()));
    Ok((clusters, ShardMap::even([("a", a), ("b", b)])?))
}

/// A cluster may only have stored markers for its own slots. Running `init` with the full map adds the others.
async fn init_adds_missing_redirects() -> Result<()> {
    let (clusters, both) = start_two_clusters()?;
    let only_a = ShardMap::even([("a", format!("etcd:{}", clusters[0].url()))])?;
    mover(&both).await?.init().await?;
    for cluster in &clusters {
        let mut operator = Client::connect([cluster.url()], None).await?;
        let all = operator.get("", Some(GetOptions::new().with_all_keys())).await?;
        for redirect in all.kvs().iter().filter(|pair| pair.value().starts_with(b"moved ")) {
            operator.delete(redirect.key(), None).await?;
        }
    }
    assert_rejected(mover(&only_a).await?.init().await, ErrorKind::UnsafeConfig, "record of slots 128-255");
    ensure!(mover(&both).await?.init().await? == 0);
    assert_rejected(mover(&only_a).await?.init().await, ErrorKind::UnsafeConfig, "no cluster b");
    Ok(())
}

/// The next `init` continues from wherever the previous one was interrupted.
async fn an_init_can_be_interrupted() -> Result<()> {
    let (_clusters, map) = start_two_clusters()?;
    for timeout in (1..).map(|attempt| Duration::from_millis(5) * attempt) {
        let operator = mover(&map).await?;
        operator.status().await?; // Connect first, so that each attempt makes progress.
        if let Ok(opened) = time::timeout(timeout, operator.init()).await {
            println!("the last attempt had a timeout of {timeout:?}, and opened {} slots", opened?);
            break;
        }
    }
    let problems = mover(&map).await?.verify().await?;
    ensure!(problems.is_empty(), "{problems:?}");
    Ok(())
}

/// A `try_lock` on a held key costs the same as without sharding. That is one request on etcd. ZooKeeper needs four, to
/// create the node, list the queue, read the marker and delete the node.
async fn unmigrated_slots_need_no_extra_requests() -> Result<()> {
    const ATTEMPTS: u64 = 20;
    let (etcd, zookeeper) = block_in_place(|| anyhow::Ok((Etcd::start()?, ZooKeeper::start()?)))?;
    let servers: [(_, &dyn Fn() -> Result<u64>, _); 2] = [
        (format!("etcd:{}", etcd.url()), &|| etcd.requests(), 1),
        (format!("zk://{}", zookeeper.address()), &|| zookeeper.requests(), 4),
    ];
    for (address, requests, per_attempt) in servers {
        let map = ShardMap::even([("a", address)])?;
        mover(&map).await?.init().await?;
        // The TTL is long enough that no renewal happens during the test.
        let options = || options().with_ttl(Duration::from_secs(600));
        let _held = ShardedLocker::connect(map.clone(), options()).await?.lock("orders/42").await?;
        let other = ShardedLocker::connect(map, options()).await?;
        ensure!(other.try_lock("orders/42").await.optional()?.is_none());
        let before = requests()?;
        for _ in 0..ATTEMPTS {
            ensure!(other.try_lock("orders/42").await.optional()?.is_none());
        }
        let request_count = requests()? - before;
        ensure!(
            request_count < ATTEMPTS * per_attempt + ATTEMPTS / 2,
            "{request_count} requests for {ATTEMPTS} attempts"
        );
    }
    Ok(())
}

/// They store a key under different names, so both would hold it.
async fn ordinary_and_sharded_locks_cannot_share_a_prefix() -> Result<()> {
    for kind in [Kind::Redis, Kind::Redlock, Kind::Etcd, Kind::Zk] {
        let servers = block_in_place(|| Servers::start(kind))?;
        let url = kind.address(&servers.urls().join(","));
        let (map, address) = (ShardMap::even([("a", &url)])?, Address::new(&url)?);
        let guard = address.clone().connect(options()).await?.lock(HELD).await?;
        assert_rejected(mover(&map).await?.init().await, ErrorKind::UnsafeConfig, "an ordinary locker holds");
        address.clone().connect(options()).await?;
        guard.release().await?;
        mover(&map).await?.init().await?;
        assert_rejected(address.clone().connect(options()).await, ErrorKind::UnsafeConfig, "ShardedLocker");
        address.clone().connect(options().with_inspect_only(true)).await?;
        address.connect(options().with_prefix("other")).await?;
    }
    Ok(())
}

async fn a_slot_runs_out_of_epochs_after_a_warning() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let marker = format!("lock:{{slot:{:02x}}}#marker", deployment.slot.index());
    deployment.clusters[0].redis()[0].command(&["SET", &marker, "open 1022"])?;
    deployment.move_to("b").await?;
    ensure!(!log::warnings_containing("running out of epochs").is_empty());
    let moved = deployment.mover().await?.move_slot(deployment.slot, &deployment.name("a").await?, &()).await;
    assert_rejected(moved, ErrorKind::Unsupported, "last epoch");
    Ok(deployment.locker().await?.lock(HELD).await?.release().await?)
}
