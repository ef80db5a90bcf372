//! Slow servers, in cases that the conformance suite doesn't cover. The options and latencies are not scaled.

use crate::common::*;

const LATENCY: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn calls_with_several_round_trips_succeed() -> Result<()> {
    let redis = Redis::start()?;
    with_user(&redis, &[])?;
    let proxy = Proxy::start(redis.address())?;
    proxy.set(ToClient, Delay(LATENCY));
    let locks = connect(format!("clerk:secret@{}/1", proxy.address()), Options::default()).await?;
    time::sleep(11 * LATENCY).await; // why: the connection is idle after one TTL
    let guard =
        locks.try_lock(KEY).await.optional().context("an idle connection")?.context("the key is free")?;
    ensure!(locks.holder(KEY).await.context("a listing")?.is_some());
    proxy.reset_all();
    guard.verify().await.context("a new connection")?;
    guard.release().await?;
    redis.command(&["SCRIPT", "FLUSH"])?;
    let keys: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    try_join_all(keys.iter().map(|key| locks.try_lock(key))).await.context("an unknown batch script")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_newer_format_is_rejected() -> Result<()> {
    let (redis, proxy, _) = proxied(Options::default()).await?;
    redis.command(&["SET", "lock:#format", "999"])?;
    proxy.set(ToClient, Delay(LATENCY));
    let error = connect(proxy.address(), Options::default()).await.err().context("it was accepted")?;
    ensure!(error.to_string().contains("999"), "{error}");
    Ok(())
}

/// A waiter that misses its reservation goes to the back of the queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn slow_waiters_do_not_miss_their_reservations() -> Result<()> {
    let redis = Redis::start()?;
    let proxy = Proxy::start(redis.address())?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let options = || Options::default().with_direct_handoff(false);
    let lockers = try_join_all((0..3).map(|_| connect(proxy.address(), options()))).await?;
    proxy.set(ToClient, Delay(LATENCY));
    let mut waiters = Vec::new();
    for (count, locks) in (1..).zip(&lockers) {
        waiters.push(wait(locks, KEY));
        wait_for_queue_len(&redis, count).await;
    }
    guard.release().await?;
    for waiter in waiters {
        served(waiter).await.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn an_acquire_that_times_out_does_not_cost_a_held_lock() -> Result<()> {
    let (_redis, proxy, locks) = proxied(Options::default()).await?;
    let guard = locks.lock(KEY).await?;
    proxy.set(ToClient, Delay(2 * LATENCY));
    assert_rejected(locks.try_lock("another").await, ErrorKind::Unavailable, "");
    assert_held_for(&[guard], 12 * LATENCY).await;
    Ok(())
}

/// On the shared server of the conformance suite, other clients renew the primary's term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn the_only_client_of_a_primary_with_a_replica_keeps_its_lock() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(1)?;
    let proxy = Proxy::start(servers[0].address())?;
    let guard = connect(proxy.address(), Options::default()).await?.lock(KEY).await?;
    proxy.set(ToClient, Delay(2 * LATENCY));
    assert_held_for(&[guard], 20 * LATENCY).await;
    Ok(())
}
