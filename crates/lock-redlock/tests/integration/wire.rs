//! Network traffic: an acquire and a release each cost one request per server.

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_costs_each_server_one_request() -> Result<()> {
    let cluster = Cluster::start(5)?;
    let locks = cluster.locker(short_timeouts()).await?;
    let mut expected = cluster.requests();
    for _ in 0..3 {
        let guard = locks.lock(KEY).await?;
        expected.iter_mut().for_each(|requests| *requests += 1);
        becomes("the requests", expected.clone(), || Ok(cluster.requests())).await;
        guard.release().await?;
        expected.iter_mut().for_each(|requests| *requests += 1);
        becomes("the requests", expected.clone(), || Ok(cluster.requests())).await;
    }
    Ok(())
}

/// Newer servers evict a script that was loaded with `EVAL` once 500 others have been loaded that way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_cache_eviction_does_not_cause_a_reconnect() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(short_timeouts()).await?;
    let connections = || cluster.proxies.iter().map(Proxy::connections).collect::<Vec<_>>();
    let before = connections();
    for redis in &cluster.servers {
        let mut other = redis.connect(HANG_TIMEOUT.get())?;
        for number in 0..600 {
            other.call(&["EVAL", &format!("return {number}"), "0"])?;
        }
    }
    cycle(&locks).await?;
    ensure!(connections() == before, "{:?}, not {before:?}", connections());
    Ok(())
}

/// An operator has removed the key's TTL. That must not make waiters poll continuously.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_without_a_ttl_is_not_polled() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let guard = cluster.direct_locker().await?.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    cluster.wait_for_int(&["PERSIST", NAME], 1).await;
    let waiter = wait(&*cluster.locker(long_ttl()).await?, KEY);
    cluster.wait_for_queue_len(1).await;
    cluster.wait_for_subscribers(1).await;
    cluster.wait_until_idle().await;
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_does_not_upload_scripts_that_the_servers_have() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let sent = || cluster.proxies.iter().map(|proxy| proxy.bytes(test_cluster::Direction::ToServer));
    // A locker only waits for a majority, so the first ones may leave a server without its scripts.
    lock_conformance::eventually("a connection without scripts", HANG_TIMEOUT.get(), || async {
        let before: Vec<u64> = sent().collect();
        cycle(&cluster.locker(short_timeouts()).await?).await?;
        let most = sent().zip(before).map(|(after, before)| after - before).max();
        ensure!(most < Some(10_000), "{most:?} bytes");
        Ok(())
    })
    .await;
    Ok(())
}
