//! Concurrent writers of the shard map, and maps that disagree with the clusters.

use anyhow::{Result, ensure};
use lock_sharded::{MapSource, ShardMap, Step};
use tokio::task::{JoinSet, block_in_place};

use crate::{
    deployment::{Deployment, tests},
    servers::{
        Kind::{Etcd, Redis, Zk},
        Servers,
    },
};

tests! {
    concurrent_updates_are_all_stored
    a_wrong_map_is_reported_and_repaired
}

async fn concurrent_updates_are_all_stored() -> Result<()> {
    let (etcd, zookeeper) = block_in_place(|| anyhow::Ok((Servers::start(Etcd)?, Servers::start(Zk)?)))?;
    let directory = tempfile::tempdir()?;
    let initial = ShardMap::even([("a", "redis://10.0.0.1")])?;
    for source in [
        initial.clone().into(),
        MapSource::file(directory.path().join("shards.json")),
        format!("{}#map", Etcd.address(&etcd.urls()[0])).parse()?,
        format!("{}#/map", Zk.address(&zookeeper.urls()[0])).parse()?,
    ] {
        source.store(&initial).await?;
        let mut writers = JoinSet::new();
        for writer in 0..4 {
            let source = source.clone();
            writers.spawn(async move {
                for round in 0..10 {
                    source
                        .update(|map| map.with_cluster(&format!("c{writer}{round}"), "redis://10.0.0.2"))
                        .await?;
                }
                anyhow::Ok(())
            });
        }
        writers.join_all().await.into_iter().collect::<Result<()>>()?;
        assert_eq!(source.load().await?.clusters().count(), 41, "{source:?}");
    }
    Ok(())
}

async fn a_wrong_map_is_reported_and_repaired() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let (mover, outdated) = (deployment.mover().await?, deployment.source.load().await?);
    // The first mover is killed after it has opened the slot, and before it has updated the map.
    deployment.stop_before(Step::Drain, "b").await?;
    deployment.source.store(&outdated).await?;
    mover.resume(deployment.slot, &()).await?;
    deployment.assert_open_on("b").await?;

    deployment.source.store(&outdated).await?;
    let problems = mover.verify().await?;
    ensure!(problems.len() == 1 && problems[0].message.contains("rebuild-map"), "{problems:?}");
    ensure!(mover.rebuild_map().await? == 1);
    deployment.assert_open_on("b").await
}

#[cfg(unix)]
#[tokio::test]
async fn an_update_follows_a_symbolic_link() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [path, link] = ["map", "link"].map(|name| directory.path().join(name));
    MapSource::file(&path).store(&ShardMap::even([("a", "redis://10.0.0.1")])?).await?;
    std::os::unix::fs::symlink(&path, &link)?;
    MapSource::file(link).update(|map| map.with_cluster("b", "redis://10.0.0.2")).await?;
    assert_eq!(MapSource::file(path).load().await?.clusters().count(), 2);
    Ok(())
}
