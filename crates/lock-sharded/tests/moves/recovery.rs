//! Recovery after the loss of a cluster, its data or the map.

use std::{pin::pin, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_conformance::assert_rejected;
use lock_setnx::SetnxLocker;
use lock_sharded::{Epoch, ErrorKind, MapSource, Mover, OptionalExt, ShardMap, ShardedLocker, Step};
use tokio::{
    runtime::Handle,
    task::{block_in_place, spawn},
    time,
};

use crate::{
    deployment::{BeforeStep, Deployment, HELD, OTHER, TTL, assert_held, options, tests},
    servers::{
        Kind::{Etcd, Redis, Redlock, Zk},
        Servers,
    },
};

tests! {
    a_wiped_cluster_grants_nothing
    a_redis_that_lost_the_tail_of_its_aof_has_one_holder
    resumed_migration_does_not_prepare_a_wiped_cluster
    migration_cannot_open_a_slot_that_was_forced_open_elsewhere
    superseded_migration_can_be_finished
    resume_cancels_an_obsolete_migration
    slot_forced_onto_a_third_cluster_stays_there
    concurrent_forces_open_at_most_one_cluster
    a_cluster_that_returns_can_be_retired
    slot_can_be_forced_back_if_the_copies_are_lost
    adopted_locks_are_lost_if_the_new_cluster_is_wiped
    map_can_be_stored_in_etcd_and_zookeeper
    map_can_be_stored_in_an_etcd_that_requires_a_password
    stale_map_does_not_reroute_to_a_dead_cluster
    redirected_waiter_survives_an_outage_of_the_new_cluster
}

async fn a_wiped_cluster_grants_nothing() -> Result<()> {
    for kind in [Etcd, Zk, Redis, Redlock] {
        let deployment = Deployment::start(&[kind]).await?;
        let locks = deployment.locker().await?;
        locks.lock(HELD).await?.release().await?;
        block_in_place(|| deployment.clusters[0].wipe())?;
        assert_rejected(
            deployment.locker().await?.try_lock(HELD).await,
            ErrorKind::Unavailable,
            "open on any cluster",
        );
        ensure!(deployment.mover().await?.verify().await?.len() == 256);
        let epoch = deployment.force("a").await?;
        ensure!(
            epoch.number() == 2 && Epoch::of(locks.lock(HELD).await?.fencing_token()) == epoch,
            "{epoch}"
        );
    }
    Ok(())
}

/// With `appendfsync everysec`, the file can lack a lock. The slot stays open, so only the recovery pause helps.
async fn a_redis_that_lost_the_tail_of_its_aof_has_one_holder() -> Result<()> {
    let deployment = Deployment::start(&[Redis]).await?;
    let contender = deployment.locker().await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    let redis = &deployment.clusters[0].redis()[0];
    block_in_place(|| {
        let names = redis.command(&["KEYS", "lock:{slot:*}:*payment"])?.texts();
        ensure!(redis.command(&["DEL", &names.concat()])?.as_int() == Some(1), "{names:?}");
        redis.restart()
    })?;
    let next = contender.lock(HELD).await?;
    ensure!(!guard.is_held(), "two clients hold the key");
    ensure!(next.fencing_token() > guard.fencing_token());
    Ok(())
}

/// If the slot were prepared again after data loss, another mover that has already copied the locks would open it
/// without the copies.
async fn resumed_migration_does_not_prepare_a_wiped_cluster() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    deployment.stop_before(Step::Seal, "b").await?;
    let url = &*deployment.clusters[0].urls()[0];
    let mover_locks = SetnxLocker::connect(url, options().with_prefix("lock.movers")).await?;
    let lock = format!("move/{}", deployment.slot);
    let mover = deployment.mover().await?;
    let slot = deployment.slot;
    let migration_lock = mover_locks.lock(&lock).await?;
    let resume = spawn(async move { mover.resume(slot, &()).await });
    while mover_locks.holder(&lock).await?.context("the lock should be held")?.waiting != Some(1) {
        time::sleep(Duration::from_millis(10)).await; // why: polls the loop condition
    }
    block_in_place(|| deployment.clusters[1].wipe())?;
    migration_lock.release().await?;
    assert_rejected(resume.await?, ErrorKind::UnsafeConfig, "start the migration again");
    // Nothing was sealed.
    deployment.locker().await?.lock(HELD).await?.release().await?;
    deployment.move_to("b").await.map(drop)
}

/// The old cluster is forced open after the mover's last read, just before it would open the new cluster.
async fn migration_cannot_open_a_slot_that_was_forced_open_elsewhere() -> Result<()> {
    let deployment = Arc::new(Deployment::start(&[Redis, Redis]).await?);
    let shared = Arc::clone(&deployment);
    let force_before_open = BeforeStep(Step::Open, move || {
        shared.clusters[0].wipe()?;
        Handle::current().block_on(shared.force("a")).map(drop)
    });
    let result = deployment
        .mover()
        .await?
        .move_slot(deployment.slot, &deployment.name("b").await?, &force_before_open)
        .await;
    let error = result.expect_err("the slot is open elsewhere");
    ensure!(error.kind() == ErrorKind::InvalidInput, "{error}");
    let token = deployment.locker().await?.lock(HELD).await?.fencing_token();
    ensure!(Epoch::of(token).number() > 1, "{token}");
    deployment.move_to("b").await.map(drop)
}

/// The old cluster comes back still sealed, after the slot was forced open on the new one.
async fn superseded_migration_can_be_finished() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    deployment.stop_before(Step::Open, "b").await?;
    block_in_place(|| deployment.clusters[0].pause().and_then(|()| deployment.clusters[1].wipe()))?;
    deployment.force("b").await?;
    block_in_place(|| deployment.clusters[0].resume())?;
    let _ = guard.release().await; // It may have been lost.
    let mover = deployment.mover().await?;
    let error = mover.abort(deployment.slot).await.expect_err("the slot is already open");
    ensure!(error.kind() == ErrorKind::InvalidInput, "{error}");
    mover.resume(deployment.slot, &()).await?.context("expected an unfinished migration")?;
    deployment.move_to("a").await.map(drop)
}

/// While the new cluster is unreachable, the slot is migrated to a third one instead.
async fn resume_cancels_an_obsolete_migration() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis, Redis]).await?;
    deployment.stop_before(Step::Seal, "b").await?;
    block_in_place(|| deployment.clusters[1].pause())?;
    deployment.move_to("c").await?;
    block_in_place(|| deployment.clusters[1].resume())?;
    deployment
        .mover()
        .await?
        .resume(deployment.slot, &())
        .await?
        .context("expected an unfinished migration")?;
    deployment.move_to("a").await.map(drop)
}

/// Neither resuming nor aborting the migration reopens the old cluster.
async fn slot_forced_onto_a_third_cluster_stays_there() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis, Redis]).await?;
    deployment.stop_before(Step::Census, "b").await?;
    block_in_place(|| deployment.clusters[0].pause())?;
    let epoch = deployment.force("c").await?;
    block_in_place(|| deployment.clusters[0].resume())?;
    let mover = deployment.mover().await?;
    mover.resume(deployment.slot, &()).await?.context("expected an unfinished migration")?;
    ensure!(mover.abort(deployment.slot).await.is_err(), "there should be no migration to abort");
    ensure!(Epoch::of(deployment.locker_with_stale_map().await?.lock(HELD).await?.fencing_token()) == epoch);
    deployment.assert_open_on("c").await
}

/// Both calls read the markers before either writes one.
async fn concurrent_forces_open_at_most_one_cluster() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis, Redis]).await?;
    block_in_place(|| deployment.clusters[0].kill())?;
    // Both use the same open connections, so that each reads the markers before the other has changed one.
    let mover = deployment.mover().await?;
    let [b, c] = [deployment.name("b").await?, deployment.name("c").await?];
    mover.status().await?;
    let force = |to| mover.force(deployment.slot, to, Duration::from_millis(100), &());
    let forced = tokio::join!(force(&b), force(&c));
    ensure!(forced.0.is_err() || forced.1.is_err(), "{forced:?}");
    let open = if forced.1.is_ok() { "c" } else { "b" };
    deployment.force(open).await?;
    ensure!(deployment.mover().await?.status().await?[deployment.slot.index()].open().count() == 1);
    Ok(())
}

/// A replaced cluster comes back with the slot still open, and no client is running that would close it.
async fn a_cluster_that_returns_can_be_retired() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let old_map = deployment.source.load().await?;
    block_in_place(|| deployment.clusters[0].pause())?;
    let epoch = deployment.force("b").await?;
    block_in_place(|| deployment.clusters[0].resume())?;
    let mover = deployment.mover().await?;
    let slot = deployment.slot;
    let problems = mover.verify().await?;
    ensure!(problems.len() == 1 && problems[0].slot == slot, "{problems:?}");
    let home = deployment.name("a").await?;
    let to = deployment.name("b").await?;
    ensure!(mover.retire(slot, &home).await?);
    ensure!(!mover.retire(slot, &home).await?, "the slot should already be closed");
    ensure!(!mover.retire(slot, &to).await?, "retired the cluster with the latest epoch");
    deployment.assert_open_on("b").await?;
    let old = ShardedLocker::connect(old_map, options()).await?;
    ensure!(Epoch::of(old.lock(HELD).await?.fencing_token()) == epoch);
    Ok(())
}

/// The old cluster still has the original locks, so they stay held.
async fn slot_can_be_forced_back_if_the_copies_are_lost() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let other = deployment.locker_with_stale_map().await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    deployment.stop_before(Step::Open, "b").await?;
    block_in_place(|| deployment.clusters[1].wipe())?;
    let mover = deployment.mover().await?;
    for error in [
        mover.resume(deployment.slot, &()).await.expect_err("the copies are gone"),
        mover.abort(deployment.slot).await.expect_err("the markers match no stage"),
    ] {
        ensure!(error.kind() == ErrorKind::UnsafeConfig, "{error}");
    }
    let error = deployment.force("b").await.expect_err("the old cluster has a held lock").to_string();
    ensure!(error.contains("1 held locks"), "{error}");
    let epoch = deployment.force("a").await?;
    assert_held(&guard).await?;
    ensure!(other.try_lock(HELD).await.optional()?.is_none(), "the lock should be held");
    ensure!(Epoch::of(other.lock(OTHER).await?.fencing_token()) == epoch);
    deployment.move_to("b").await?;
    assert_held(&guard).await?;
    deployment.assert_open_on("b").await
}

/// The holder learns of the loss before the key is granted to another client.
async fn adopted_locks_are_lost_if_the_new_cluster_is_wiped() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    deployment.stop_before(Step::Clean, "b").await?;
    block_in_place(|| deployment.clusters[1].wipe())?;
    deployment.mover().await?.force(deployment.slot, &deployment.name("b").await?, TTL.get(), &()).await?;
    ensure!(!guard.is_held(), "the lease should have expired");
    ensure!(deployment.locker().await?.lock(HELD).await?.fencing_token() > guard.fencing_token());
    deployment.assert_open_on("b").await
}

/// Applications in other languages can also read a map that is stored there.
async fn map_can_be_stored_in_etcd_and_zookeeper() -> Result<()> {
    for (kind, path) in [(Etcd, "shop/map"), (Zk, "/shop/map")] {
        let servers = block_in_place(|| Servers::start(kind))?;
        let address = kind.address(&servers.urls()[0]);
        let source: MapSource = format!("{address}#{path}").parse()?;
        let error = source.load().await.expect_err("no map has been stored");
        ensure!(error.kind() == ErrorKind::InvalidInput, "{error}");
        let first = ShardMap::even([("a", &address)])?;
        for map in [first.clone().with_cluster("b", "redis://10.0.0.1")?, first] {
            source.store(&map).await?;
            ensure!(source.load().await? == map);
        }
        let mover = Mover::connect(source.clone(), options()).await?;
        for paused in [true, false] {
            mover.pause(paused).await?;
            ensure!(source.load().await?.is_paused() == paused);
        }
    }
    for invalid in ["zk://127.0.0.1:2181", "zk://127.0.0.1:2181#map"] {
        ensure!(invalid.parse::<MapSource>().is_err(), "an absolute path should be required");
    }
    Ok(())
}

async fn map_can_be_stored_in_an_etcd_that_requires_a_password() -> Result<()> {
    let etcd = block_in_place(|| test_cluster::Etcd::builder().password("secret").start())?;
    let source: MapSource = format!("etcd:http://root:secret@{}#map", etcd.address()).parse()?;
    let map = ShardMap::even([("a", "redis://10.0.0.1")])?;
    source.store(&map).await?;
    ensure!(source.load().await? == map && !format!("{source:?}").contains("secret"));
    let wrong: MapSource = format!("etcd:http://root:no-secret@{}#map", etcd.address()).parse()?;
    assert_rejected(wrong.load().await, ErrorKind::Unavailable, "authentication failed");
    Ok(())
}

/// The locker has cached the slot's new cluster, but its map still lists the old one, which is then shut down.
async fn stale_map_does_not_reroute_to_a_dead_cluster() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let locks = deployment.locker_with_stale_map().await?;
    deployment.move_to("b").await?;
    locks.lock(HELD).await?.release().await?;
    block_in_place(|| deployment.clusters[1].pause())?;
    ensure!(locks.try_lock(OTHER).await.optional().is_err(), "the old cluster should only redirect");
    block_in_place(|| deployment.clusters[0].pause())?;
    ensure!(locks.try_lock(OTHER).await.optional().is_err(), "both clusters should be unresponsive");
    block_in_place(|| deployment.clusters[1].resume())?;
    Ok(locks.lock(HELD).await?.release().await?)
}

/// Two waiters are redirected to a cluster that stays unresponsive for longer than the request timeout. One has to
/// retry its request, and the other its first connection to that cluster.
async fn redirected_waiter_survives_an_outage_of_the_new_cluster() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let connected = deployment.locker_with_stale_map().await?;
    let old_map = deployment.source.load().await?;
    let cycle = async |locks: &ShardedLocker| locks.lock(HELD).await?.release().await;
    for cluster in ["b", "a"] {
        deployment.move_to(cluster).await?;
        cycle(&connected).await?;
    }
    deployment.move_to("b").await?;
    block_in_place(|| deployment.clusters[1].pause())?;
    let unconnected = ShardedLocker::connect(old_map, options()).await?;
    let mut waiters = pin!(async { tokio::try_join!(cycle(&connected), cycle(&unconnected)) });
    // why: only a timeout can show that the waiters keep waiting
    let early = time::timeout(TTL.get() / 2, &mut waiters).await;
    ensure!(early.is_err(), "a waiter returned early: {early:?}");
    block_in_place(|| deployment.clusters[1].resume())?;
    Ok(waiters.await.map(drop)?)
}
