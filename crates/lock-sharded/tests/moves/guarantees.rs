//! The guarantees of migrations between all backends.

use std::{env, sync::Mutex, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_any::Address;
use lock_conformance::{assert_rejected, format::assert_documented};
use lock_core::backend::{BootInstant, with_background};
use lock_sharded::{
    Epoch, ErrorKind, LossReason, Mover, OptionalExt, Options, ShardMap, ShardedLocker, Step,
};
use rand::RngExt;
use test_cluster::{Behaviour, Direction, Proxy, Redis, logins, scaled};
use tokio::{
    runtime::{Handle, Runtime},
    task::{block_in_place, spawn},
    time,
};

use crate::{
    contenders::Contenders,
    deployment::{BeforeStep, Deployment, HELD, OTHER, TTL, assert_held, options, tests},
    servers::{Kind, Servers},
};

tests! {
    held_locks_migrate_from_etcd_to_zk
    held_locks_migrate_from_zk_to_redis
    held_locks_migrate_from_redis_to_redlock
    held_locks_migrate_from_redlock_to_etcd
    max_hold_does_not_restart_or_limit_the_mover
    limit_hold_survives_a_migration
    a_waiter_follows_its_slot
    waiter_deletes_the_copy_of_a_crashed_holder
    unresponsive_cluster_only_delays_a_migration
    stale_copy_does_not_block_try_lock
    release_waits_for_an_adoption_in_flight
    migration_tolerates_data_loss_on_a_redlock_minority
    documented_permissions_are_sufficient
    stored_data_matches_the_documented_format
}

async fn held_locks_migrate_from_etcd_to_zk() -> Result<()> {
    held_lock_survives_migrations(Kind::Etcd, Kind::Zk).await
}

async fn held_locks_migrate_from_zk_to_redis() -> Result<()> {
    held_lock_survives_migrations(Kind::Zk, Kind::Redis).await
}

async fn held_locks_migrate_from_redis_to_redlock() -> Result<()> {
    held_lock_survives_migrations(Kind::Redis, Kind::Redlock).await
}

async fn held_locks_migrate_from_redlock_to_etcd() -> Result<()> {
    held_lock_survives_migrations(Kind::Redlock, Kind::Etcd).await
}

/// A held lock survives migrations that are aborted or killed before each step, migrations back and forth, and the loss
/// of its original cluster. Contenders check mutual exclusion and token order throughout. `LOCK_SHARDED_MOVES` sets the
/// number of migrations back and forth.
async fn held_lock_survives_migrations(old: Kind, new: Kind) -> Result<()> {
    let deployment = Deployment::start(&[old, new]).await?;
    let guard = deployment.locker_with_stale_map().await?.lock(HELD).await?;
    let token = guard.fencing_token();
    let lockers =
        [deployment.locker().await?, deployment.locker().await?, deployment.locker_with_stale_map().await?];
    let contenders = Contenders::start(lockers.into(), "{order-42}/", 4);

    for step in [Step::Seal, Step::Census, Step::Copy, Step::Open] {
        deployment.stop_before(step, "b").await?;
        deployment.mover().await?.abort(deployment.slot).await?;
        contenders.wait_for_acquires(8).await;
        assert_held(&guard).await?;
        deployment.assert_open_on("a").await?;
    }
    for step in Step::ALL {
        deployment.stop_before(step, "b").await?;
    }
    let error = deployment
        .mover()
        .await?
        .abort(deployment.slot)
        .await
        .expect_err("the slot is already open on the new cluster");
    ensure!(error.kind() == ErrorKind::InvalidInput, "{error}");
    deployment.move_to("b").await?;

    let moves = env::var("LOCK_SHARDED_MOVES").map_or(Ok(2), |moves| moves.parse())?;
    let mut killed = 0;
    for to in ["a", "b"].into_iter().cycle().take(moves / 2 * 2) {
        if rand::rng().random_bool(0.7) {
            deployment.stop_before(Step::ALL[rand::rng().random_range(0..Step::ALL.len())], to).await?;
            killed += 1;
        }
        deployment.move_to(to).await?;
        contenders.wait_for_acquires(8).await;
        assert_held(&guard).await?;
    }
    deployment.assert_open_on("b").await?;

    let other = deployment.locker().await?;
    block_in_place(|| deployment.clusters[0].kill())?;
    contenders.wait_for_acquires(20).await;
    assert_held(&guard).await?;
    ensure!(guard.fencing_token() == token, "the lock's fencing token changed");
    ensure!(other.try_lock(HELD).await.optional()?.is_none(), "the held lock was granted to another client");
    guard.release().await?;
    ensure!(Epoch::of(other.lock(HELD).await?.fencing_token()) > Epoch::of(token));
    let holds = contenders.check().await?;
    println!(
        "{moves} migrations back and forth, {killed} movers killed, and {holds} acquires without a violation"
    );
    Ok(())
}

/// A migrated lock keeps its original limit, and a migration can take longer than the limit in the mover's options.
async fn max_hold_does_not_restart_or_limit_the_mover() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let limit = TTL.get() * 3 / 4;
    let limited = options().with_max_hold(limit).with_renew_every(TTL.get() / 20);
    let guard = ShardedLocker::connect(deployment.source.clone(), limited).await?.lock(HELD).await?;
    let deadline = BootInstant::now().after(limit);
    let mover = Mover::connect(deployment.source.clone(), options().with_max_hold(Options::MIN_TTL)).await?;
    let delay = BeforeStep(Step::Seal, || {
        std::thread::sleep(2 * Options::MIN_TTL); // why: the migration must take longer than the limit
        Ok(())
    });
    mover.move_slot(deployment.slot, &deployment.name("b").await?, &delay).await?;
    let until_limit = deadline.since(BootInstant::now());
    ensure!(guard.remaining() <= until_limit, "the limit is in {until_limit:?}: {guard:?}");
    ensure!(matches!(guard.loss_reason(), None | Some(LossReason::MaxHold)), "the migration lost the lock");
    Ok(())
}

/// A migrated lock keeps the limit that was set on its guard.
async fn limit_hold_survives_a_migration() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    let limit = TTL.get() * 3 / 4;
    guard.limit_hold(limit)?;
    let deadline = BootInstant::now().after(limit);
    deployment.move_to("b").await?;
    let until_limit = deadline.since(BootInstant::now());
    ensure!(guard.remaining() <= until_limit, "the limit is in {until_limit:?}: {guard:?}");
    Ok(())
}

/// A waiter that is queued behind a copy waits for its holder, even if the slot is migrated again much later.
async fn a_waiter_follows_its_slot() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Etcd]).await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    deployment.stop_before(Step::Drain, "b").await?;
    let waiter = deployment.locker().await?;
    let waiter_task = spawn(async move { waiter.lock(HELD).await });
    deployment.move_to("b").await?;
    deployment.move_to("a").await?;
    time::sleep(TTL.get() + TTL.get() / 4).await; // why: outlasts the timeout for redirects
    deployment.move_to("b").await?;
    ensure!(!waiter_task.is_finished(), "the waiter acquired a held lock, or failed");
    let token = guard.fencing_token();
    guard.release().await?;
    ensure!(waiter_task.await??.fencing_token() > token);
    Ok(())
}

/// The mover stops before the drain step, so only the waiter can delete the copy.
async fn waiter_deletes_the_copy_of_a_crashed_holder() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Zk, Kind::Redlock]).await?;
    let source = deployment.source.clone();
    let holder = std::thread::spawn(move || {
        // Simulate a crash: none of the locker's tasks run after its runtime is shut down.
        let runtime = Runtime::new()?;
        let guard = runtime.block_on(with_background(runtime.handle().clone(), async {
            ShardedLocker::connect(source, options()).await?.lock(HELD).await
        }))?;
        runtime.shutdown_background();
        std::mem::forget(guard);
        anyhow::Ok(())
    });
    holder.join().expect("the holder should not panic")?;
    deployment.stop_before(Step::Drain, "b").await?;
    let next = deployment.locker().await?.lock(HELD).await?;
    deployment.move_to("b").await?;
    assert_held(&next).await
}

/// The new cluster is paused before the slot opens there, and the old one before the clean step.
async fn unresponsive_cluster_only_delays_a_migration() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Etcd, Kind::Zk]).await?;
    let locks = deployment.locker().await?;
    let guard = locks.lock(HELD).await?;
    deployment.stop_before(Step::Census, "b").await?;
    block_in_place(|| deployment.clusters[1].pause())?;
    let error =
        deployment.mover().await?.resume(deployment.slot, &()).await.expect_err("the new cluster is paused");
    ensure!(error.is_transient(), "{error}");
    let error = locks.try_lock(OTHER).await.optional().expect_err("the slot is not open on any cluster");
    ensure!(error.kind() == ErrorKind::Unavailable, "{error}");
    assert_held(&guard).await?;
    block_in_place(|| deployment.clusters[1].resume())?;
    deployment.stop_before(Step::Clean, "b").await?;
    let mover = deployment.mover().await?;
    block_in_place(|| deployment.clusters[0].pause())?;
    // The new cluster serves the slot, but the mover can't check whether anything remains on the old one.
    locks.lock(OTHER).await?.release().await?;
    for error in [
        mover
            .move_slot(deployment.slot, &deployment.name("b").await?, &())
            .await
            .expect_err("the old cluster is paused"),
        mover.resume(deployment.slot, &()).await.expect_err("the old cluster is paused"),
        mover.abort(deployment.slot).await.expect_err("the old cluster is paused"),
    ] {
        ensure!(error.kind() == ErrorKind::Unavailable, "{error}");
    }
    block_in_place(|| deployment.clusters[0].resume())?;
    deployment.move_to("b").await?;
    assert_held(&guard).await?;
    deployment.assert_open_on("b").await
}

/// A copy blocks `try_lock`. While that checks the original, a mover deletes the copy and finishes the migration.
async fn stale_copy_does_not_block_try_lock() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let old = Proxy::start(deployment.clusters[0].redis()[0].address())?;
    let map = deployment.source.load().await?.with_cluster("a", format!("redis://{}", old.address()))?;
    // This locker must be able to wait for the old cluster until the mover has finished.
    let long_timeouts = options().with_ttl(TTL.get() * 5).with_request_timeout(TTL.get() * 3 / 2);
    let other = ShardedLocker::connect(map, long_timeouts).await?;
    let held = Mutex::new(Some(deployment.locker().await?.lock(HELD).await?));
    // Release the lock after the census, so that the mover creates a copy that will never be adopted.
    let release_before_copy = BeforeStep(Step::Copy, || {
        let guard = held.lock().unwrap().take().context("the guard was already released")?;
        Ok(Handle::current().block_on(guard.release())?)
    });
    let mover = deployment.mover().await?.stopping_before(Step::Drain);
    mover
        .move_slot(deployment.slot, &deployment.name("b").await?, &release_before_copy)
        .await
        .expect_err("the mover should stop early");
    other.lock(OTHER).await?.release().await?;

    let before = old.bytes(Direction::ToServer);
    old.set(Direction::ToServer, Behaviour::Stall);
    let attempt = spawn(async move { other.try_lock(HELD).await.optional() });
    while old.bytes(Direction::ToServer) == before {
        time::sleep(Duration::from_millis(1)).await; // why: polls the loop condition
    }
    deployment.move_to("b").await?;
    old.set(Direction::ToServer, Behaviour::Pass);
    ensure!(attempt.await??.is_some(), "try_lock did not acquire a free key");
    Ok(())
}

/// During an adoption, the key is only free once it has been released on the new cluster too.
async fn release_waits_for_an_adoption_in_flight() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redis, Kind::Redis]).await?;
    let redis = &deployment.clusters[1].redis()[0];
    let new = Proxy::start(redis.address())?;
    let map = deployment.source.load().await?.with_cluster("b", format!("redis://{}", new.address()))?;
    let guard = ShardedLocker::connect(map, options()).await?.lock(HELD).await?;
    // The server executes requests immediately, but the holder receives the responses late.
    new.set(Direction::ToClient, Behaviour::Delay(scaled(Duration::from_millis(200))));
    deployment.stop_before(Step::Drain, "b").await?;
    let name = format!("lock:{{slot:{:02x}}}:%7Border-42%7D/payment", deployment.slot.index());
    while redis.command(&["PTTL", &name])?.as_int().context("expected a TTL")? < 0 {
        time::sleep(Duration::from_millis(1)).await; // why: polls the loop condition
    }
    new.set(Direction::ToServer, Behaviour::Stall);
    let mut release = spawn(guard.release());
    // why: only a timeout can show that the release waits
    if time::timeout(scaled(Duration::from_millis(400)), &mut release).await.is_err() {
        new.set(Direction::ToServer, Behaviour::Pass);
        release.await??;
    }
    ensure!(
        deployment.locker().await?.try_lock(HELD).await.optional()?.is_some(),
        "try_lock did not acquire a free key"
    );
    Ok(())
}

/// One server of each Redlock cluster is down during each migration, and restarts without its data.
async fn migration_tolerates_data_loss_on_a_redlock_minority() -> Result<()> {
    let deployment = Deployment::start(&[Kind::Redlock, Kind::Redlock]).await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    let contenders =
        Contenders::start(vec![deployment.locker().await?, deployment.locker().await?], "{order-42}/", 3);
    // All of a cluster's servers must be up when a mover first uses it.
    deployment.move_to("b").await?;
    deployment.move_to("a").await?;
    // Kill the same servers each time, because after data loss a server can't vote for longer than a migration takes.
    let minority = deployment.clusters.iter().map(|cluster| &cluster.redis()[1]);
    for to in ["b", "a", "b"] {
        block_in_place(|| minority.clone().try_for_each(Redis::kill))?;
        while let Err(error) = deployment.move_to(to).await {
            // A server that was down in the last round may still be skipped briefly, and then two are missing.
            let error: lock_sharded::Error = error.downcast()?;
            ensure!(error.is_transient(), "to {to}: {error}");
            time::sleep(Duration::from_millis(50)).await; // why: polls the loop condition
        }
        contenders.wait_for_acquires(4).await;
        assert_held(&guard).await?;
        block_in_place(|| minority.clone().try_for_each(Redis::restart_without_data))?;
        contenders.wait_for_acquires(4).await;
    }
    guard.release().await?;
    contenders.check().await?;
    deployment.assert_open_on("b").await
}

/// The ACL rules in the READMEs are sufficient for locking and migration.
async fn documented_permissions_are_sufficient() -> Result<()> {
    const PAGE: &str = include_str!("../../README.md");
    let extra_acl = PAGE.split_once("`lock-sharded` also needs `").and_then(|(_, rest)| rest.split_once('`'));
    let (extra_acl, _) = extra_acl.context("sharding permissions are not documented")?;
    for (readme, kind) in [(logins::SETNX_README, Kind::Redis), (logins::REDLOCK_README, Kind::Redlock)] {
        let command = format!("ACL SETUSER {} {extra_acl}", logins::redis_user(readme, "lock"));
        let command: Vec<&str> = command.split_whitespace().collect();
        let start = || {
            let servers = Servers::start(kind)?;
            servers.redis().iter().try_for_each(|redis| redis.command(&command).map(drop))?;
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
        let ordinary = Address::new(map.address(&map.named("a")?).context("it has a URL")?)?;
        assert_rejected(ordinary.connect(options()).await, ErrorKind::UnsafeConfig, "ShardedLocker");
        for redis in a.1.redis().iter().chain(b.1.redis()) {
            // Only check scripts. The client also queries the fsync setting, but tolerates being denied.
            let denied = format!("{:?}", redis.command(&["ACL", "LOG"])?);
            ensure!(!denied.contains("lua"), "a script was denied something: {denied}");
        }
    }
    Ok(())
}

/// Everything that is stored in Redis appears in the tables that document the storage format.
async fn stored_data_matches_the_documented_format() -> Result<()> {
    for (heading, kind) in
        [("Sharding on a single Redis server", Kind::Redis), ("Sharding on Redlock", Kind::Redlock)]
    {
        let deployment = Deployment::start(&[kind, kind]).await?;
        let guard = deployment.locker().await?.lock("orders/42").await?;
        let slot = deployment.source.load().await?.find("orders/42")?.0;
        let to = deployment.name("b").await?;
        deployment.mover().await?.move_slot(slot, &to, &()).await?;
        let stored = deployment.clusters.iter().flat_map(Servers::redis).map(Redis::dump);
        let stored = stored.collect::<Result<Vec<_>>>()?.concat();
        assert_documented(heading, &stored, &[]);
        guard.release().await?;
    }
    Ok(())
}
