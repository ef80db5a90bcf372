//! What is promised of moves between all kinds of clusters.

use std::{env, sync::Mutex, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_conformance::format::assert_documented;
use lock_core::backend::with_background;
use lock_sharded::{Epoch, ErrorKind, Mover, ShardMap, ShardedLocker, Step};
use rand::RngExt;
use test_cluster::{Behaviour, Direction, Proxy, Redis, scaled};
use tokio::{
    runtime::{Handle, Runtime},
    task::{block_in_place, spawn},
    time,
};

use crate::{
    history::Contenders,
    servers::{Kind, Servers},
    space::{Before, HELD, OTHER, Space, TTL, options, stands, tests},
};

tests! {
    holds_move_from_etcd_to_zk
    holds_move_from_zk_to_redis
    holds_move_from_redis_to_redlock
    holds_move_from_redlock_to_etcd
    a_waiter_follows_its_slot
    a_dead_holder_blocks_nobody
    silence_delays_a_move
    released_keys_are_free_at_once
    a_release_waits_for_the_takeover
    a_minority_may_forget_everything
    documented_rights_are_enough
    documented_formats_are_kept
}

async fn holds_move_from_etcd_to_zk() -> Result<()> {
    holds_outlive_moves(Kind::Etcd, Kind::Zk).await
}

async fn holds_move_from_zk_to_redis() -> Result<()> {
    holds_outlive_moves(Kind::Zk, Kind::Redis).await
}

async fn holds_move_from_redis_to_redlock() -> Result<()> {
    holds_outlive_moves(Kind::Redis, Kind::Redlock).await
}

async fn holds_move_from_redlock_to_etcd() -> Result<()> {
    holds_outlive_moves(Kind::Redlock, Kind::Etcd).await
}

/// A hold outlives moves that are given up before each step, movers that are killed before each step, moves to and fro,
/// and its first cluster. Meanwhile others contend, and no promise is broken. There are as many moves to and fro as
/// `LOCK_SHARDED_MOVES` says.
async fn holds_outlive_moves(old: Kind, new: Kind) -> Result<()> {
    let space = Space::start(&[old, new]).await?;
    let guard = space.locker_with_old_map().await?.lock(HELD).await?;
    let token = guard.fencing_token();
    let lockers = [space.locker().await?, space.locker().await?, space.locker_with_old_map().await?];
    let contenders = Contenders::start(lockers.into(), "{order-42}/", 4);

    for step in [Step::Seal, Step::Census, Step::Copy, Step::Open] {
        space.stop_before(step, "b").await?;
        space.mover().await?.abort(space.slot).await?;
        contenders.go_on(8).await;
        stands(&guard).await?;
        space.is_open_on("a").await?;
    }
    for step in Step::ALL {
        space.stop_before(step, "b").await?;
    }
    let error = space.mover().await?.abort(space.slot).await.expect_err("it is open on the new cluster");
    ensure!(error.kind() == ErrorKind::InvalidInput, "{error}");
    space.move_to("b").await?;

    let moves = env::var("LOCK_SHARDED_MOVES").map_or(Ok(2), |moves| moves.parse())?;
    let mut killed = 0;
    for to in ["a", "b"].into_iter().cycle().take(moves / 2 * 2) {
        if rand::rng().random_bool(0.7) {
            space.stop_before(Step::ALL[rand::rng().random_range(0..Step::ALL.len())], to).await?;
            killed += 1;
        }
        space.move_to(to).await?;
        contenders.go_on(8).await;
        stands(&guard).await?;
    }
    space.is_open_on("b").await?;

    let other = space.locker().await?;
    block_in_place(|| space.clusters[0].kill())?;
    contenders.go_on(20).await;
    stands(&guard).await?;
    ensure!(guard.fencing_token() == token, "a hold keeps its token");
    ensure!(other.try_lock(HELD).await?.is_none(), "the hold was given to another");
    guard.release().await?;
    ensure!(Epoch::of(other.lock(HELD).await?.fencing_token()) > Epoch::of(token));
    let holds = contenders.check().await?;
    println!(
        "{moves} moves to and fro, {killed} movers killed in them, and {holds} holds without a violation"
    );
    Ok(())
}

/// Who waits behind a copy waits for its holder, and goes on waiting when the slot moves again much later.
async fn a_waiter_follows_its_slot() -> Result<()> {
    let space = Space::start(&[Kind::Redis, Kind::Etcd]).await?;
    let guard = space.locker().await?.lock(HELD).await?;
    space.stop_before(Step::Drain, "b").await?;
    let waiter = space.locker().await?;
    let waiting = spawn(async move { waiter.lock(HELD).await });
    space.move_to("b").await?;
    space.move_to("a").await?;
    time::sleep(TTL.get() + TTL.get() / 4).await; // why: longer than the time for which a slot may be open nowhere
    space.move_to("b").await?;
    ensure!(!waiting.is_finished(), "two hold the key, or the waiter gave up");
    let token = guard.fencing_token();
    guard.release().await?;
    ensure!(waiting.await??.fencing_token() > token);
    Ok(())
}

/// The copy of a hold whose holder is gone is freed by who waits, if no mover is there any more.
async fn a_dead_holder_blocks_nobody() -> Result<()> {
    let space = Space::start(&[Kind::Zk, Kind::Redlock]).await?;
    let source = space.source.clone();
    let doomed = std::thread::spawn(move || {
        // A process that dies: nothing of it goes on when its runtime is gone.
        let runtime = Runtime::new()?;
        let guard = runtime.block_on(with_background(runtime.handle().clone(), async {
            ShardedLocker::connect(source, options()).await?.lock(HELD).await
        }))?;
        runtime.shutdown_background();
        std::mem::forget(guard);
        anyhow::Ok(())
    });
    doomed.join().expect("it does not panic")?;
    space.stop_before(Step::Drain, "b").await?;
    let next = space.locker().await?.lock(HELD).await?;
    space.move_to("b").await?;
    stands(&next).await
}

/// A cluster that does not answer delays a move, and no more.
async fn silence_delays_a_move() -> Result<()> {
    let space = Space::start(&[Kind::Etcd, Kind::Zk]).await?;
    let locks = space.locker().await?;
    let guard = locks.lock(HELD).await?;
    space.stop_before(Step::Census, "b").await?;
    block_in_place(|| space.clusters[1].pause())?;
    let error = space.mover().await?.resume(space.slot, &()).await.expect_err("the new cluster is silent");
    ensure!(error.is_transient(), "{error}");
    let refused = locks.try_lock(OTHER).await.expect_err("it is open nowhere");
    ensure!(refused.kind() == ErrorKind::Unavailable, "{refused}");
    stands(&guard).await?;
    block_in_place(|| space.clusters[1].resume())?;
    space.stop_before(Step::Clean, "b").await?;
    let mover = space.mover().await?;
    block_in_place(|| space.clusters[0].pause())?;
    // Keys of the slot are the new cluster's affair, and nobody knows whether anything is left on the old one.
    locks.lock(OTHER).await?.release().await?;
    for error in [
        mover.move_slot(space.slot, &space.name("b").await?, &()).await.expect_err("it may not be done"),
        mover.resume(space.slot, &()).await.expect_err("the same"),
        mover.abort(space.slot).await.expect_err("the same"),
    ] {
        ensure!(error.kind() == ErrorKind::Unavailable, "{error}");
    }
    block_in_place(|| space.clusters[0].resume())?;
    space.move_to("b").await?;
    stands(&guard).await?;
    space.is_open_on("b").await
}

/// A try is refused by a copy; while it asks for the original, a mover frees the copy and ends the move.
async fn released_keys_are_free_at_once() -> Result<()> {
    let space = Space::start(&[Kind::Redis, Kind::Redis]).await?;
    let old = Proxy::start(space.clusters[0].redis()[0].address())?;
    let map = space.source.load().await?.with_cluster("a", format!("redis://{}", old.address()))?;
    // It waits for the old cluster for longer than the mover may take.
    let patient = options().with_ttl(TTL.get() * 5).with_request_timeout(TTL.get() * 3 / 2);
    let other = ShardedLocker::connect(map, patient).await?;
    let held = Mutex::new(Some(space.locker().await?.lock(HELD).await?));
    // After the census, so that the copy is made of what is gone, and nobody takes it over.
    let released = Before(Step::Copy, || {
        let guard = held.lock().unwrap().take().context("released once")?;
        Ok(Handle::current().block_on(guard.release())?)
    });
    let mover = space.mover().await?.stopping_before(Step::Drain);
    mover.move_slot(space.slot, &space.name("b").await?, &released).await.expect_err("it stops");
    other.lock(OTHER).await?.release().await?;

    let before = old.bytes(Direction::ToServer);
    old.set(Direction::ToServer, Behaviour::Stall);
    let trying = spawn(async move { other.try_lock(HELD).await });
    while old.bytes(Direction::ToServer) == before {
        time::sleep(Duration::from_millis(1)).await; // why: the condition is in the loop
    }
    space.move_to("b").await?;
    old.set(Direction::ToServer, Behaviour::Pass);
    ensure!(trying.await??.is_some(), "nobody holds the key, and a try is refused");
    Ok(())
}

/// While a hold is being taken over, its key is free only when the new cluster has let go of it too.
async fn a_release_waits_for_the_takeover() -> Result<()> {
    let space = Space::start(&[Kind::Redis, Kind::Redis]).await?;
    let redis = &space.clusters[1].redis()[0];
    let new = Proxy::start(redis.address())?;
    let map = space.source.load().await?.with_cluster("b", format!("redis://{}", new.address()))?;
    let guard = ShardedLocker::connect(map, options()).await?.lock(HELD).await?;
    // The server acts at once, and the holder hears of it later.
    new.set(Direction::ToClient, Behaviour::Delay(scaled(Duration::from_millis(200))));
    space.stop_before(Step::Drain, "b").await?;
    let name = format!("lock:{{slot:{:02x}}}:%7Border-42%7D/payment", space.slot.index());
    while redis.command(&["PTTL", &name])?.as_int().context("a time")? < 0 {
        time::sleep(Duration::from_millis(1)).await; // why: the condition is in the loop
    }
    new.set(Direction::ToServer, Behaviour::Stall);
    let mut releasing = spawn(guard.release());
    // why: to see that it waits
    if time::timeout(scaled(Duration::from_millis(400)), &mut releasing).await.is_err() {
        new.set(Direction::ToServer, Behaviour::Pass);
        releasing.await??;
    }
    ensure!(
        space.locker().await?.try_lock(HELD).await?.is_some(),
        "nobody holds the key, and a try is refused"
    );
    Ok(())
}

/// One server of each Redlock is away in each move, and comes back without its data.
async fn a_minority_may_forget_everything() -> Result<()> {
    let space = Space::start(&[Kind::Redlock, Kind::Redlock]).await?;
    let guard = space.locker().await?.lock(HELD).await?;
    let contenders = Contenders::start(vec![space.locker().await?, space.locker().await?], "{order-42}/", 3);
    // Servers that movers have not used together yet must be complete once.
    space.move_to("b").await?;
    space.move_to("a").await?;
    // The same ones each time: those without their data have no vote for longer than a move takes.
    let away = space.clusters.iter().map(|cluster| &cluster.redis()[1]);
    for to in ["b", "a", "b"] {
        block_in_place(|| away.clone().try_for_each(Redis::kill))?;
        while let Err(error) = space.move_to(to).await {
            // One that was away last time may be left out for a moment, and then two are missing.
            let error: lock_sharded::Error = error.downcast()?;
            ensure!(error.is_transient(), "to {to}: {error}");
            time::sleep(Duration::from_millis(50)).await; // why: the condition is in the loop
        }
        contenders.go_on(4).await;
        stands(&guard).await?;
        block_in_place(|| away.clone().try_for_each(Redis::restart_without_data))?;
        contenders.go_on(4).await;
    }
    guard.release().await?;
    contenders.check().await?;
    space.is_open_on("b").await
}

/// The rights that the page for operators lists are all that users need.
async fn documented_rights_are_enough() -> Result<()> {
    const PAGE: &str = include_str!("../../../../docs/operations.md");
    let besides = PAGE.split_once("`lock-sharded` also needs `").and_then(|(_, rest)| rest.split_once('`'));
    let besides = format!("ACL SETUSER clerk {}", besides.context("the page says what slots need")?.0);
    for (heading, kind) in [("# Redis permissions", Kind::Redis), ("# Redlock permissions", Kind::Redlock)] {
        let rights = PAGE.split(heading).nth(1).and_then(|rest| rest.split("```").nth(1));
        let rights = rights.context("the page lists the rights")?;
        let start = || {
            let servers = Servers::start(kind)?;
            let commands = rights.lines().filter(|line| line.starts_with("ACL SETUSER ")).chain([&*besides]);
            for command in commands.map(|command| command.split_whitespace().collect::<Vec<_>>()) {
                servers.redis().iter().try_for_each(|redis| redis.command(&command).map(drop))?;
            }
            let urls =
                servers.redis().iter().map(|redis| format!("redis://clerk:secret@{}", redis.address()));
            anyhow::Ok((kind.address(&urls.collect::<Vec<_>>().join(",")), servers))
        };
        let (a, b) = block_in_place(|| anyhow::Ok((start()?, start()?)))?;
        let map = ShardMap::even([("a", a.0)])?.with_cluster("b", b.0)?;
        let mover = Mover::connect(map.clone(), options()).await?;
        mover.init().await?;
        let guard = ShardedLocker::connect(map.clone(), options()).await?.lock(HELD).await?;
        mover.move_slot(map.find(HELD)?.0, &map.named("b")?, &()).await?;
        guard.release().await?;
        for redis in a.1.redis().iter().chain(b.1.redis()) {
            // Whether the log is synced is asked for too, and no matter if that is refused.
            let denied = format!("{:?}", redis.command(&["ACL", "LOG"])?);
            ensure!(!denied.contains("lua"), "a script was denied something: {denied}");
        }
    }
    Ok(())
}

/// What Redis keeps is in the tables of formats.
async fn documented_formats_are_kept() -> Result<()> {
    for (heading, kind) in
        [("Sharding on a single Redis server", Kind::Redis), ("Sharding on Redlock", Kind::Redlock)]
    {
        let space = Space::start(&[kind, kind]).await?;
        let guard = space.locker().await?.lock("orders/42").await?;
        let (slot, to) = (space.source.load().await?.find("orders/42")?.0, space.name("b").await?);
        space.mover().await?.move_slot(slot, &to, &()).await?;
        let kept = space.clusters.iter().flat_map(Servers::redis).map(Redis::dump);
        let kept = kept.collect::<Result<Vec<_>>>()?.concat();
        assert_documented(heading, &kept, &[]);
        guard.release().await?;
    }
    Ok(())
}
