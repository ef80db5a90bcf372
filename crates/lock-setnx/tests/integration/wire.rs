//! Request counts: one to acquire, one to release, and a few for each handoff.

use std::time::Instant;

use lock_core::backend::with_background;
use lock_redis_common::RESERVATION;
use tokio::runtime::Handle;

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_costs_one_request() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    for _ in 0..3 {
        let before = proxy.requests();
        let guard = locks.lock(KEY).await?;
        assert_eq!(proxy.requests() - before, 1, "an acquire");
        ensure!(locks.try_lock(KEY).await.optional()?.is_none());
        guard.release().await?;
        assert_eq!(proxy.requests() - before, 3, "an acquire, a failed attempt and a release");
    }
    let _guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let before = proxy.requests();
    // Under contention, a failed attempt costs only its own request.
    for _ in 0..3 {
        ensure!(locks.lock_timeout(KEY, Duration::ZERO).await.optional()?.is_none());
    }
    // Closing waits for any pending cleanups.
    locks.close().await;
    assert_eq!(proxy.requests() - before, 3, "requests for three failed attempts");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_awaited_releases_are_published() -> Result<()> {
    let redis = Redis::start()?;
    // Use a single connection, because each new one publishes a message to check the user's permissions.
    let locks = with_background(Handle::current(), connect(redis.address(), long_ttl())).await?;
    let before = redis.calls("publish")?;
    for timeout in [0, 50] {
        let guard = locks.lock(KEY).await?;
        ensure!(locks.lock_timeout(KEY, Duration::from_millis(timeout)).await.optional()?.is_none());
        wait_for_queue_len(&redis, 0).await;
        guard.release().await?;
        assert_eq!(redis.calls("publish")?, before, "a waiter that timed out must not be notified");
    }
    Ok(())
}

/// The waiters belong either to one client or to many.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handoff_cost_is_independent_of_the_number_of_waiters() -> Result<()> {
    let redis = Redis::start()?;
    for (clients, waiters, rounds) in [(1, 1000, 1), (2, 1, 10), (40, 1, 10)] {
        let lockers = try_join_all((0..clients).map(|_| connect(redis.address(), long_ttl()))).await?;
        let before = redis.calls("evalsha")?;
        let started = Instant::now();
        let tasks = lockers.iter().flat_map(|locks| (0..waiters).map(move |_| locks.clone())).map(|locks| {
            tokio::spawn(async move {
                for _ in 0..rounds {
                    locks.lock(KEY).await?.release().await?;
                }
                anyhow::Ok(())
            })
        });
        let tasks: Vec<_> = tasks.collect();
        soon("all handoffs", try_join_all(tasks)).await?.into_iter().collect::<Result<()>>()?;
        // Each waiter joins the queue, acquires when it is notified, and releases. Some send an extra request before
        // there is a wait list, or while the key is reserved.
        let expected = 3 * clients * waiters * rounds + 50 + 5 * clients;
        // A waiter also checks when a reservation would have expired, so a slow run has more checks.
        let checks = clients * started.elapsed().div_duration_f64(RESERVATION) as u64;
        let scripts = redis.calls("evalsha")? - before;
        let limit = expected + checks;
        ensure!(
            scripts <= limit,
            "{scripts} scripts, not {limit}, for {clients} clients with {waiters} waiters"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_without_a_ttl_is_not_polled() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    redis.command(&["PERSIST", NAME])?;
    assert_eq!(locks.holder(KEY).await?.expect("the key is held").free_in, None);
    let before = redis.calls("evalsha")?;
    ensure!(locks.lock_timeout(KEY, Duration::from_millis(500)).await.optional()?.is_none());
    let requests = redis.calls("evalsha")? - before;
    ensure!(requests <= 4, "{requests} requests in half a second, including the cleanup");
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_does_not_upload_scripts_that_the_server_has() -> Result<()> {
    let (_redis, proxy, locks) = proxied(long_ttl()).await?;
    locks.lock(KEY).await?.release().await?;
    let before = proxy.bytes(ToServer);
    connect(proxy.address(), long_ttl()).await?.lock(KEY).await?.release().await?;
    let sent = proxy.bytes(ToServer) - before;
    ensure!(sent < 10_000, "{sent} bytes");
    Ok(())
}

/// The runtime has one thread, so no response is read before all attempts have been made.
#[tokio::test]
async fn lock_all_requests_free_keys_together() -> Result<()> {
    let (_redis, proxy, locks) = proxied(long_ttl()).await?;
    let before = proxy.requests();
    let _guard = locks.lock_all((0..200).map(|number| format!("orders/{number}"))).await?;
    let requests = proxy.requests() - before;
    ensure!(requests < 50, "{requests} requests");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_to_holder_obey_the_request_limit() -> Result<()> {
    let (_redis, proxy, locks) = proxied(long_ttl().with_request_timeout(HANG_TIMEOUT.get())).await?;
    proxy.set(ToClient, Stall);
    let before = proxy.requests();
    let count = async {
        becomes("the limit to be reached", true, || Ok(proxy.requests() - before >= 1024)).await;
        // why: only waiting shows that no more are sent; too short a time can hide a bug, but not invent one
        time::sleep(Duration::from_millis(200)).await;
        let in_flight = proxy.requests() - before;
        proxy.set(ToClient, Pass);
        in_flight
    };
    let (holders, in_flight) = tokio::join!(try_join_all((0..1500).map(|_| locks.holder(KEY))), count);
    ensure!(holders?.len() == 1500 && in_flight < 1100, "{in_flight} requests were in flight");
    Ok(())
}
