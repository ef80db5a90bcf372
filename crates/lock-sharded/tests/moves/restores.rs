//! Clusters and maps that return to an earlier state.

use std::{fs, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_conformance::{HANG_TIMEOUT, assert_paused, assert_rejected, eventually, soon};
use lock_sharded::{Epoch, ErrorKind, MapSource, Mover, OptionalExt, ShardMap, ShardedLocker, Step};
use tempfile::TempDir;
use test_cluster::Redis;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    task::block_in_place,
};

use crate::{
    contenders::Contenders,
    deployment::{Deployment, HELD, OTHER, TTL, assert_held, options, tests},
    servers::{
        Kind::{self, Etcd},
        Servers,
    },
};

tests! {
    migration_under_load_survives_kills_and_a_restore
    a_lock_from_a_restored_cluster_is_lost_once_the_new_cluster_responds
    a_cluster_that_is_restored_to_an_earlier_epoch_must_be_forced
    tokens_increase_if_a_slot_is_forced_open_with_an_old_map
    init_does_not_reopen_the_slots_of_a_stored_map
    a_running_client_closes_a_slot_that_init_has_reopened
    a_map_with_a_later_epoch_only_stops_its_own_client
    a_cluster_of_another_deployment_does_not_close_a_slot
    tokens_increase_if_an_aborted_migration_is_missing_from_a_backup
    a_client_pauses_if_a_restore_keeps_the_slots_open
}

/// A copy of the files of a single Redis server.
struct Backup<'a>(&'a Servers, TempDir);

impl<'a> Backup<'a> {
    fn of(cluster: &'a Servers) -> Result<Self> {
        let backup = Self(cluster, TempDir::new()?);
        copy_files(&cluster.redis()[0].data(), backup.1.path())?;
        Ok(backup)
    }

    fn restore(&self) -> Result<()> {
        let redis = &self.0.redis()[0];
        block_in_place(|| {
            redis.kill()?;
            copy_files(self.1.path(), &redis.data())?;
            restart_without_pause(redis)
        })
    }
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_files(&entry.path(), &target)?;
        } else if entry.file_name().to_string_lossy().contains(".aof") {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// The recovery pause would only postpone the grants that these tests look for.
fn restart_without_pause(redis: &Redis) -> Result<()> {
    redis.restart()?;
    redis.mark_as_new()
}

async fn migration_under_load_survives_kills_and_a_restore() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Etcd]).await?;
    let [old, new] = [&deployment.clusters[0], &deployment.clusters[1]];
    let (old_map, backup) = (deployment.source.load().await?, Backup::of(old)?);
    let guard = deployment.locker().await?.lock(HELD).await?;
    let lockers = vec![deployment.locker().await?, deployment.locker_with_stale_map().await?];
    let mut contenders = Contenders::start(lockers, "{order-42}/", 2);
    contenders.wait_for_acquires(8).await;

    let migrate =
        format!("--json --ttl {}ms move --slots {} --to b", TTL.get().as_millis() / 4, deployment.slot);
    let (mut tool, _map) = deployment.tool(&migrate).await?;
    let mut tool = tool.stdout(Stdio::piped()).spawn()?;
    let mut events = BufReader::new(tool.stdout.take().context("stdout is piped")?).lines();
    while !events.next_line().await?.context("the tool exited before the census")?.contains("census") {}
    tool.kill().await?;
    block_in_place(|| restart_without_pause(&old.redis()[0]).and_then(|()| new.restart()))?;
    deployment.move_to("b").await?;
    contenders.wait_for_acquires(8).await;

    backup.restore()?;
    let late = ShardedLocker::connect(old_map, options()).await?;
    ensure!(late.try_lock(HELD).await.optional()?.is_none(), "the restored cluster granted a held key");
    contenders.add(late);
    contenders.wait_for_acquires(20).await;
    assert_held(&guard).await?;
    contenders.check().await?;
    eventually("a client to close the restored slot", HANG_TIMEOUT.get(), || deployment.assert_open_on("b"))
        .await;
    Ok(())
}

/// The client has an old map and can't reach the new cluster, so at first nothing contradicts the restored one.
async fn a_lock_from_a_restored_cluster_is_lost_once_the_new_cluster_responds() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let (old_map, backup) = (deployment.source.load().await?, Backup::of(&deployment.clusters[0])?);
    deployment.move_to("b").await?;
    backup.restore()?;
    block_in_place(|| deployment.clusters[1].kill())?;
    let locks = ShardedLocker::connect(old_map, options().with_renew_every(TTL.get() / 40)).await?;
    let guard = locks.lock(HELD).await?;
    block_in_place(|| restart_without_pause(&deployment.clusters[1].redis()[0]))?;
    soon("the loss", guard.lost()).await;
    ensure!(Epoch::of(locks.lock(HELD).await?.fencing_token()).number() == 1);
    ensure!(deployment.mover().await?.retire(deployment.slot, &deployment.name("a").await?).await?);
    deployment.assert_open_on("b").await
}

/// The slot has left the cluster and returned since the backup, so no other cluster has it open.
async fn a_cluster_that_is_restored_to_an_earlier_epoch_must_be_forced() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let (old_map, backup) = (deployment.source.load().await?, Backup::of(&deployment.clusters[0])?);
    deployment.move_to("b").await?;
    deployment.move_to("a").await?;
    let token = deployment.locker().await?.lock(HELD).await?.fencing_token();
    backup.restore()?;
    deployment.source.store(&old_map).await?;
    let mover = deployment.mover().await?;
    let problems = mover.verify().await?;
    ensure!(problems.len() == 1 && problems[0].message.contains("force --to a"), "{problems:?}");
    let moved = mover.move_slot(deployment.slot, &deployment.name("b").await?, &()).await;
    assert_rejected(moved, ErrorKind::UnsafeConfig, "force --to a");
    let locks = deployment.locker().await?;
    assert_rejected(locks.try_lock(OTHER).await, ErrorKind::Unavailable, "lock-shards verify");
    deployment.force("a").await?;
    ensure!(locks.lock(HELD).await?.fencing_token() > token);
    deployment.assert_open_on("a").await
}

/// Only the cluster that never had the slot survives, so it must have been told each epoch.
async fn tokens_increase_if_a_slot_is_forced_open_with_an_old_map() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis, Kind::Redis]).await?;
    let old_map = deployment.source.load().await?;
    for cluster in ["b", "a", "b"] {
        deployment.move_to(cluster).await?;
    }
    let mut last = deployment.source.load().await?.epoch(deployment.slot);
    for _ in 0..2 {
        block_in_place(|| deployment.clusters[..2].iter().try_for_each(Servers::wipe))?;
        deployment.source.store(&old_map).await?;
        let epoch = deployment.force("b").await?;
        ensure!(epoch > last, "epoch {epoch} followed {last}");
        last = epoch;
    }
    Ok(())
}

async fn init_does_not_reopen_the_slots_of_a_stored_map() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis]).await?;
    let directory = TempDir::new()?;
    let source = MapSource::file(directory.path().join("shards.json"));
    source.store(&deployment.source.load().await?).await?;
    block_in_place(|| deployment.clusters[0].wipe())?;
    let init = Mover::connect(source, options()).await?.init().await;
    assert_rejected(init, ErrorKind::UnsafeConfig, "lock-shards force");
    Ok(())
}

/// The map is built in code and only lists the wiped cluster, so only the client remembers the slot's epoch.
async fn a_running_client_closes_a_slot_that_init_has_reopened() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    deployment.move_to("b").await?;
    let map = ShardMap::even([("b", &deployment.clusters[1].urls()[0])])?;
    let locks = ShardedLocker::connect(map.clone(), options().with_renew_every(TTL.get() / 40)).await?;
    let token = locks.lock(HELD).await?.fencing_token();
    block_in_place(|| deployment.clusters[1].wipe())?;
    deployment.clusters[1].redis()[0].mark_as_new()?;
    let mover = Mover::connect(map.clone(), options()).await?;
    mover.init().await?;
    eventually("the slot to be closed", HANG_TIMEOUT.get(), || async {
        ensure!(!mover.slots_on(&map.named("b")?).await?.contains(&deployment.slot), "it is open");
        Ok(())
    })
    .await;
    mover.force(deployment.slot, &map.named("b")?, Duration::ZERO, &()).await?;
    ensure!(locks.lock(HELD).await?.fencing_token() > token);
    Ok(())
}

async fn a_map_with_a_later_epoch_only_stops_its_own_client() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis]).await?;
    let mut map = serde_json::to_value(deployment.source.load().await?)?;
    map["epochs"] = serde_json::json!({ "2": "0-255" });
    let locks = ShardedLocker::connect(serde_json::from_value::<ShardMap>(map)?, options()).await?;
    assert_rejected(locks.try_lock(HELD).await, ErrorKind::Unavailable, "lock-shards verify");
    Ok(deployment.locker().await?.lock(HELD).await?.release().await?)
}

async fn a_cluster_of_another_deployment_does_not_close_a_slot() -> Result<()> {
    let (production, staging) =
        (Deployment::start(&[Kind::Redis]).await?, Deployment::start(&[Kind::Redis; 2]).await?);
    staging.move_to("b").await?;
    let mistaken = production.source.load().await?.with_cluster("b", &staging.clusters[1].urls()[0])?;
    ShardedLocker::connect(mistaken, options()).await?;
    production.assert_open_on("a").await
}

async fn tokens_increase_if_an_aborted_migration_is_missing_from_a_backup() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let backup = Backup::of(&deployment.clusters[0])?;
    deployment.stop_before(Step::Seal, "b").await?;
    deployment.mover().await?.abort(deployment.slot).await?;
    let token = deployment.locker().await?.lock(OTHER).await?.fencing_token();
    backup.restore()?;
    ensure!(!deployment.mover().await?.verify().await?.is_empty(), "the restore went unnoticed");
    deployment.force("a").await?;
    ensure!(deployment.locker().await?.lock(OTHER).await?.fencing_token() > token);
    Ok(())
}

/// The markers show nothing, because no slot has migrated. The client's session is missing from the backup.
async fn a_client_pauses_if_a_restore_keeps_the_slots_open() -> Result<()> {
    let etcd = block_in_place(test_cluster::Etcd::start)?;
    let map = ShardMap::even([("a", Etcd.address(&etcd.url()))])?;
    Mover::connect(map.clone(), options()).await?.init().await?;
    block_in_place(|| etcd.back_up())?;
    let locks = ShardedLocker::connect(map, options()).await?;
    block_in_place(|| etcd.restore())?;
    assert_paused(&locks, "has lost a session").await;
    Ok(())
}
