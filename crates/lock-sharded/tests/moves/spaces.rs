//! What is known of the clusters of a lock space.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lock_conformance::assert_rejected;
use lock_etcd::etcd_client::{Client, GetOptions};
use lock_sharded::{ErrorKind, Mover, ShardMap, ShardedLocker};
use test_cluster::{Etcd, Redis, ZooKeeper};
use tokio::{task::block_in_place, time};

use crate::space::{options, tests};

tests! {
    a_map_without_a_cluster_opens_nothing
    all_clusters_tell_who_holds_keys
    an_older_space_learns_of_its_clusters
    an_init_can_be_interrupted
    unmoved_slots_cost_no_more_requests
}

async fn mover(map: &ShardMap) -> Result<Mover> {
    Ok(Mover::connect(map.clone(), options()).await?)
}

/// A map that lacks a cluster opens none of that cluster's slots, until they were moved away.
async fn a_map_without_a_cluster_opens_nothing() -> Result<()> {
    let (redis, etcd) = block_in_place(|| anyhow::Ok((Redis::start()?, Etcd::start()?)))?;
    let alone = ShardMap::even([("a", redis.url())])?;
    let both = alone.clone().with_cluster("b", format!("etcd:{}", etcd.url()))?;
    let both = both.with_slots("b", &"254-255".parse()?)?;
    ensure!(mover(&both).await?.init().await? == 256);
    assert_rejected(mover(&alone).await?.init().await, ErrorKind::UnsafeConfig, "no cluster b");

    let operator = mover(&both).await?;
    ensure!(operator.init().await? == 0 && operator.verify().await?.is_empty());
    for slot in both.slots_on("b")?.iter() {
        ensure!(operator.came_from(*slot).await.is_err(), "it was never moved");
        operator.move_slot(*slot, &both.named("a")?, &()).await?;
    }
    let operator = mover(&alone).await?;
    ensure!(operator.init().await? == 0 && operator.verify().await?.is_empty());
    Ok(())
}

async fn all_clusters_tell_who_holds_keys() -> Result<()> {
    let (redis, etcd) = block_in_place(|| anyhow::Ok((Redis::start()?, Etcd::start()?)))?;
    let map = ShardMap::even([("a", redis.url()), ("b", format!("etcd:{}", etcd.url()))])?;
    mover(&map).await?.init().await?;
    let locks = ShardedLocker::connect(map, options().with_name("billing")).await?;
    let held = locks.lock_all((0..20).map(|number| format!("orders/{number}"))).await?;
    let (mut after, mut seen) = (None::<String>, 0);
    loop {
        let page = locks.holders(after.as_deref()).await?;
        for holder in &page.holders {
            let key = holder.key.as_str();
            ensure!(held.fencing_token(key) == Some(holder.fencing_token), "{holder:?}");
            ensure!(locks.holder(key).await?.context("it is held")?.id == holder.id, "{holder:?}");
        }
        seen += page.holders.len();
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    ensure!(seen == 20, "{seen} of 20 were told");
    Ok(held.release().await?)
}

/// Two clusters with half of the slots each, which are not open yet.
fn halves() -> Result<([Etcd; 2], ShardMap)> {
    let clusters = block_in_place(|| anyhow::Ok([Etcd::start()?, Etcd::start()?]))?;
    let [a, b] = clusters.each_ref().map(|etcd| format!("etcd:{}", etcd.url()));
    Ok((clusters, ShardMap::even([("a", a), ("b", b)])?))
}

/// Earlier versions told a cluster of its own slots only. They are told of all by an `init` with the whole map.
async fn an_older_space_learns_of_its_clusters() -> Result<()> {
    let (clusters, both) = halves()?;
    let alone = ShardMap::even([("a", format!("etcd:{}", clusters[0].url()))])?;
    mover(&both).await?.init().await?;
    for cluster in &clusters {
        let mut operator = Client::connect([cluster.url()], None).await?;
        let all = operator.get("", Some(GetOptions::new().with_all_keys())).await?;
        for told in all.kvs().iter().filter(|pair| pair.value().starts_with(b"moved ")) {
            operator.delete(told.key(), None).await?;
        }
    }
    assert_rejected(mover(&alone).await?.init().await, ErrorKind::UnsafeConfig, "record of slots 128-255");
    ensure!(mover(&both).await?.init().await? == 0);
    assert_rejected(mover(&alone).await?.init().await, ErrorKind::UnsafeConfig, "no cluster b");
    Ok(())
}

/// What was interrupted is gone on with, wherever that was.
async fn an_init_can_be_interrupted() -> Result<()> {
    let (_clusters, map) = halves()?;
    for limit in (1..).map(|tries| Duration::from_millis(5) * tries) {
        let operator = mover(&map).await?;
        operator.status().await?; // Connected, each try gets farther.
        if let Ok(opened) = time::timeout(limit, operator.init()).await {
            println!("the last one had {limit:?}, and opened {}", opened?);
            break;
        }
    }
    let problems = mover(&map).await?.verify().await?;
    ensure!(problems.is_empty(), "{problems:?}");
    Ok(())
}

/// A refused try costs what it costs without slots: one request on etcd; on ZooKeeper the node is made, the queue
/// listed, the marker looked at, and the node deleted.
async fn unmoved_slots_cost_no_more_requests() -> Result<()> {
    const TRIES: u64 = 20;
    let (etcd, zookeeper) = block_in_place(|| anyhow::Ok((Etcd::start()?, ZooKeeper::start()?)))?;
    let servers: [(_, &dyn Fn() -> Result<u64>, _); 2] = [
        (format!("etcd:{}", etcd.url()), &|| etcd.requests(), 1),
        (format!("zk://{}", zookeeper.address()), &|| zookeeper.requests(), 4),
    ];
    for (address, requests, each) in servers {
        let map = ShardMap::even([("a", address)])?;
        mover(&map).await?.init().await?;
        // So long that no renewal falls into the test.
        let options = || options().with_ttl(Duration::from_secs(600));
        let _held = ShardedLocker::connect(map.clone(), options()).await?.lock("orders/42").await?;
        let other = ShardedLocker::connect(map, options()).await?;
        ensure!(other.try_lock("orders/42").await?.is_none());
        let before = requests()?;
        for _ in 0..TRIES {
            ensure!(other.try_lock("orders/42").await?.is_none());
        }
        let asked = requests()? - before;
        ensure!(asked < TRIES * each + TRIES / 2, "{asked} requests for {TRIES} tries");
    }
    Ok(())
}
