//! What goes over the wire: one request to acquire, one to release, and few at each hand-over.

use std::time::Instant;

use lock_core::backend::with_background;
use lock_redis::RESERVATION;
use tokio::runtime::Handle;

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_costs_one_request() -> Result<()> {
    let (redis, proxy, locks) = proxied(long()).await?;
    for _ in 0..3 {
        let before = proxy.requests();
        let guard = locks.lock(KEY).await?;
        assert_eq!(proxy.requests() - before, 1, "an acquire");
        ensure!(locks.try_lock(KEY).await?.is_none());
        guard.release().await?;
        assert_eq!(proxy.requests() - before, 3, "an acquire, a refused try and a release");
    }
    let _guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    let before = proxy.requests();
    // Where many want one thing, the losers cost no more than the question.
    for _ in 0..3 {
        ensure!(locks.try_lock_for(KEY, Duration::ZERO).await?.is_none());
    }
    // Whatever there is to undo has been undone then.
    locks.close().await;
    assert_eq!(proxy.requests() - before, 3, "requests for three refusals");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_awaited_releases_are_published() -> Result<()> {
    let redis = Redis::start()?;
    // One connection for all that is sent: to connect takes a message, which shows whether the user may.
    let locks = with_background(Handle::current(), connect(redis.address(), long())).await?;
    let before = redis.calls("publish")?;
    for patience in [0, 50] {
        let guard = locks.lock(KEY).await?;
        ensure!(locks.try_lock_for(KEY, Duration::from_millis(patience)).await?.is_none());
        stand(&redis, 0).await;
        guard.release().await?;
        assert_eq!(redis.calls("publish")?, before, "one who waits no more has left the queue");
    }
    Ok(())
}

/// Of one client, or of many.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hand_overs_cost_the_same_for_many() -> Result<()> {
    let redis = Redis::start()?;
    for (clients, waiters, rounds) in [(1, 1000, 1), (2, 1, 10), (40, 1, 10)] {
        let lockers = try_join_all((0..clients).map(|_| connect(redis.address(), long()))).await?;
        let (before, started) = (redis.calls("evalsha")?, Instant::now());
        let taking = lockers.iter().flat_map(|locks| (0..waiters).map(move |_| locks.clone())).map(|locks| {
            tokio::spawn(async move {
                for _ in 0..rounds {
                    locks.lock(KEY).await?.release().await?;
                }
                anyhow::Ok(())
            })
        });
        let taking: Vec<_> = taking.collect();
        soon("all turns", try_join_all(taking)).await?.into_iter().collect::<Result<()>>()?;
        // Each stands in the queue, confirms when it is told, and releases. Some ask before there is a line, or while
        // the key is reserved.
        let expected = 3 * clients * waiters * rounds + 50 + 5 * clients;
        // A waiter also checks when a reservation would have expired, so a slow run has more checks.
        let checks = clients * started.elapsed().div_duration_f64(RESERVATION) as u64;
        let (scripts, most) = (redis.calls("evalsha")? - before, expected + checks);
        ensure!(
            scripts <= most,
            "{scripts} scripts, not {most}, for {clients} clients with {waiters} waiters"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_without_end_is_not_polled() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long()).await?;
    let guard = locks.lock(KEY).await?;
    redis.command(&["PERSIST", NAME])?;
    assert_eq!(locks.inspect(KEY).await?.expect("it is held").free_in, Duration::MAX);
    let before = redis.calls("evalsha")?;
    ensure!(locks.try_lock_for(KEY, Duration::from_millis(500)).await?.is_none());
    let looks = redis.calls("evalsha")? - before;
    ensure!(looks <= 4, "{looks} looks in half a second, and a leave");
    Ok(guard.release().await?)
}
