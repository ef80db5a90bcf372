//! What is left of a move when a cluster, its data or the map is lost, and what an operator does then.

use std::{pin::pin, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_conformance::assert_rejected;
use lock_setnx::SetnxLocker;
use lock_sharded::{Epoch, ErrorKind, MapSource, Mover, ShardMap, Step};
use tokio::{
    runtime::Handle,
    task::{block_in_place, spawn},
    time,
};

use crate::{
    servers::{
        Kind::{Etcd, Redis, Redlock, Zk},
        Servers,
    },
    space::{Before, HELD, OTHER, Space, TTL, options, stands, tests},
};

tests! {
    a_wiped_cluster_grants_nothing
    only_the_planner_prepares
    a_slot_forced_open_is_open_once
    a_superseded_move_ends
    a_replaced_move_can_be_given_up
    a_third_cluster_keeps_what_was_forced
    two_forces_open_one_cluster
    a_cluster_that_returns_can_be_retired
    the_old_cluster_takes_the_slot_back
    holds_are_lost_with_the_new_cluster
    maps_are_kept_by_servers
    old_maps_lead_to_no_dead_cluster
    a_waiter_follows_into_an_outage
}

async fn a_wiped_cluster_grants_nothing() -> Result<()> {
    for kind in [Etcd, Zk, Redis, Redlock] {
        let space = Space::start(&[kind]).await?;
        let locks = space.locker().await?;
        locks.lock(HELD).await?.release().await?;
        block_in_place(|| space.clusters[0].wipe())?;
        assert_rejected(
            space.locker().await?.try_lock(HELD).await,
            ErrorKind::Unavailable,
            "open on any cluster",
        );
        ensure!(space.mover().await?.verify().await?.len() == 256);
        let epoch = space.force("a").await?;
        ensure!(
            epoch.number() == 2 && Epoch::of(locks.lock(HELD).await?.fencing_token()) == epoch,
            "{epoch}"
        );
    }
    Ok(())
}

/// A mover that goes on with a move, and finds that the new cluster has lost its data, does not prepare it again:
/// another mover, which has copied already, would open it without the copies.
async fn only_the_planner_prepares() -> Result<()> {
    let space = Space::start(&[Redis, Redis]).await?;
    space.stop_before(Step::Seal, "b").await?;
    let url = &*space.clusters[0].urls()[0];
    let movers = SetnxLocker::connect(url, options().with_prefix("lock.movers")).await?;
    let (lock, mover, slot) = (format!("move/{}", space.slot), space.mover().await?, space.slot);
    let keeper = movers.lock(&lock).await?;
    let goes_on = spawn(async move { mover.resume(slot, &()).await });
    while movers.holder(&lock).await?.context("it is held")?.waiting != Some(1) {
        time::sleep(Duration::from_millis(10)).await; // why: the condition is in the loop
    }
    block_in_place(|| space.clusters[1].wipe())?;
    keeper.release().await?;
    assert_rejected(goes_on.await?, ErrorKind::UnsafeConfig, "start the migration again");
    // Nothing was sealed.
    space.locker().await?.lock(HELD).await?.release().await?;
    space.move_to("b").await.map(drop)
}

/// A mover that has read all it needs to open the new cluster finds that it may not, once the old one was forced open.
async fn a_slot_forced_open_is_open_once() -> Result<()> {
    let space = Arc::new(Space::start(&[Redis, Redis]).await?);
    let forced = Arc::clone(&space);
    let between = Before(Step::Open, move || {
        forced.clusters[0].wipe()?;
        Handle::current().block_on(forced.force("a")).map(drop)
    });
    let moved = space.mover().await?.move_slot(space.slot, &space.name("b").await?, &between).await;
    let error = moved.expect_err("the slot is open elsewhere");
    ensure!(error.kind() == ErrorKind::InvalidInput, "{error}");
    let token = space.locker().await?.lock(HELD).await?.fencing_token();
    ensure!(Epoch::of(token).number() > 1, "{token}");
    space.move_to("b").await.map(drop)
}

/// What is sealed on a cluster that comes back ends there, once the slot was forced open where it was going.
async fn a_superseded_move_ends() -> Result<()> {
    let space = Space::start(&[Redis, Redis]).await?;
    let guard = space.locker().await?.lock(HELD).await?;
    space.stop_before(Step::Open, "b").await?;
    block_in_place(|| space.clusters[0].pause().and_then(|()| space.clusters[1].wipe()))?;
    space.force("b").await?;
    block_in_place(|| space.clusters[0].resume())?;
    let _ = guard.release().await; // It may have been lost.
    let mover = space.mover().await?;
    let error = mover.abort(space.slot).await.expect_err("it is open");
    ensure!(error.kind() == ErrorKind::InvalidInput, "{error}");
    mover.resume(space.slot, &()).await?.context("there is something to end")?;
    space.move_to("a").await.map(drop)
}

/// The new cluster was away, and the slot went to a third one in its place.
async fn a_replaced_move_can_be_given_up() -> Result<()> {
    let space = Space::start(&[Redis, Redis, Redis]).await?;
    space.stop_before(Step::Seal, "b").await?;
    block_in_place(|| space.clusters[1].pause())?;
    space.move_to("c").await?;
    block_in_place(|| space.clusters[1].resume())?;
    space.mover().await?.resume(space.slot, &()).await?.context("there is something to end")?;
    space.move_to("a").await.map(drop)
}

/// Neither going on with the move nor giving it up opens the old cluster again.
async fn a_third_cluster_keeps_what_was_forced() -> Result<()> {
    let space = Space::start(&[Redis, Redis, Redis]).await?;
    space.stop_before(Step::Census, "b").await?;
    block_in_place(|| space.clusters[0].pause())?;
    let epoch = space.force("c").await?;
    block_in_place(|| space.clusters[0].resume())?;
    let mover = space.mover().await?;
    mover.resume(space.slot, &()).await?.context("there is something to end")?;
    ensure!(mover.abort(space.slot).await.is_err(), "nothing is left to give up");
    ensure!(Epoch::of(space.locker_with_old_map().await?.lock(HELD).await?.fencing_token()) == epoch);
    space.is_open_on("c").await
}

/// Both have looked before either marks a cluster.
async fn two_forces_open_one_cluster() -> Result<()> {
    let space = Space::start(&[Redis, Redis, Redis]).await?;
    block_in_place(|| space.clusters[0].kill())?;
    // Both use the same open connections, so that each reads the markers before the other has changed one.
    let mover = space.mover().await?;
    let [b, c] = [space.name("b").await?, space.name("c").await?];
    mover.status().await?;
    let force = |to| mover.force(space.slot, to, Duration::from_millis(100), &());
    let forced = tokio::join!(force(&b), force(&c));
    ensure!(forced.0.is_err() || forced.1.is_err(), "{forced:?}");
    let open = if forced.1.is_ok() { "c" } else { "b" };
    space.force(open).await?;
    ensure!(space.mover().await?.status().await?[space.slot.index()].open().count() == 1);
    Ok(())
}

/// A cluster that was given up, and comes back, is closed by hand.
async fn a_cluster_that_returns_can_be_retired() -> Result<()> {
    let space = Space::start(&[Redis, Redis]).await?;
    let old = space.locker_with_old_map().await?;
    block_in_place(|| space.clusters[0].pause())?;
    let epoch = space.force("b").await?;
    block_in_place(|| space.clusters[0].resume())?;
    let (mover, slot) = (space.mover().await?, space.slot);
    let problems = mover.verify().await?;
    ensure!(problems.len() == 1 && problems[0].slot == slot, "{problems:?}");
    let (home, to) = (space.name("a").await?, space.name("b").await?);
    ensure!(mover.retire(slot, &home).await?);
    ensure!(!mover.retire(slot, &home).await?, "it is closed already");
    ensure!(!mover.retire(slot, &to).await?, "nothing is open later");
    ensure!(Epoch::of(old.lock(HELD).await?.fencing_token()) == epoch);
    space.is_open_on("b").await
}

/// If the new cluster loses the copies, the old one still has the holds, and gets the slot back.
async fn the_old_cluster_takes_the_slot_back() -> Result<()> {
    let space = Space::start(&[Redis, Redis]).await?;
    let other = space.locker_with_old_map().await?;
    let guard = space.locker().await?.lock(HELD).await?;
    space.stop_before(Step::Open, "b").await?;
    block_in_place(|| space.clusters[1].wipe())?;
    let mover = space.mover().await?;
    for error in [
        mover.resume(space.slot, &()).await.expect_err("the copies are gone"),
        mover.abort(space.slot).await.expect_err("the markers fit no stage"),
    ] {
        ensure!(error.kind() == ErrorKind::UnsafeConfig, "{error}");
    }
    let error = space.force("b").await.expect_err("the old cluster has a hold").to_string();
    ensure!(error.contains("1 held locks"), "{error}");
    let epoch = space.force("a").await?;
    stands(&guard).await?;
    ensure!(other.try_lock(HELD).await?.is_none(), "it is held");
    ensure!(Epoch::of(other.lock(OTHER).await?.fencing_token()) == epoch);
    space.move_to("b").await?;
    stands(&guard).await?;
    space.is_open_on("b").await
}

/// Holds that had moved to the new cluster are told so, and are not given away before.
async fn holds_are_lost_with_the_new_cluster() -> Result<()> {
    let space = Space::start(&[Redis, Redis]).await?;
    let guard = space.locker().await?.lock(HELD).await?;
    space.stop_before(Step::Clean, "b").await?;
    block_in_place(|| space.clusters[1].wipe())?;
    space.mover().await?.force(space.slot, &space.name("b").await?, TTL.get(), &()).await?;
    ensure!(!guard.is_held(), "its lease has ended");
    ensure!(space.locker().await?.lock(HELD).await?.fencing_token() > guard.fencing_token());
    space.is_open_on("b").await
}

/// A map is kept where programs of another language may read it too.
async fn maps_are_kept_by_servers() -> Result<()> {
    for (kind, path) in [(Etcd, "shop/map"), (Zk, "/shop/map")] {
        let servers = block_in_place(|| Servers::start(kind))?;
        let address = kind.address(&servers.urls()[0]);
        let source: MapSource = format!("{address}#{path}").parse()?;
        let error = source.load().await.expect_err("there is none");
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
    for wrong in ["zk://127.0.0.1:2181", "zk://127.0.0.1:2181#map"] {
        ensure!(wrong.parse::<MapSource>().is_err(), "it needs an absolute path");
    }
    Ok(())
}

/// The locker has learned where the slot is now, and its map still names the cluster that was switched off since.
async fn old_maps_lead_to_no_dead_cluster() -> Result<()> {
    let space = Space::start(&[Redis, Redis]).await?;
    let locks = space.locker_with_old_map().await?;
    space.move_to("b").await?;
    locks.lock(HELD).await?.release().await?;
    block_in_place(|| space.clusters[1].pause())?;
    ensure!(locks.try_lock(OTHER).await.is_err(), "the former cluster only tells where the slot went");
    block_in_place(|| space.clusters[0].pause())?;
    ensure!(locks.try_lock(OTHER).await.is_err(), "nobody answers");
    block_in_place(|| space.clusters[1].resume())?;
    Ok(locks.lock(HELD).await?.release().await?)
}

/// The waiter is sent to the new cluster while that answers nothing, for longer than a request may take.
async fn a_waiter_follows_into_an_outage() -> Result<()> {
    let space = Space::start(&[Redis, Redis]).await?;
    let locks = space.locker_with_old_map().await?;
    space.move_to("b").await?;
    block_in_place(|| space.clusters[1].pause())?;
    let mut waiting = pin!(locks.lock(HELD));
    // why: only time shows that it does not fail
    let early = time::timeout(TTL.get() / 2, &mut waiting).await;
    ensure!(early.is_err(), "it waits no more: {early:?}");
    block_in_place(|| space.clusters[1].resume())?;
    Ok(waiting.await?.release().await?)
}
