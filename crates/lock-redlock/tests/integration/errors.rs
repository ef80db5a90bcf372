//! Invalid and unsafe server configurations are rejected with an error that explains why.

use lock_core::backend::Effect;

use crate::common::*;

async fn assert_connect_fails(urls: &[String], kind: ErrorKind, reason: &str) {
    let error = assert_rejected(RedlockLocker::connect(urls, short_timeouts()).await, kind, reason);
    assert_eq!(error.effect(), Effect::None, "{error:?}");
}

#[tokio::test]
async fn invalid_server_counts_and_duplicates_are_rejected() -> Result<()> {
    for (count, reason) in
        [(0, "at least 3"), (1, "at least 3"), (2, "at least 3"), (4, "odd number"), (6, "odd number")]
    {
        let urls: Vec<_> = (1..=count).map(|port| format!("redis://127.0.0.1:{port}")).collect();
        assert_connect_fails(&urls, ErrorKind::InvalidInput, reason).await;
    }
    let cluster = Cluster::start(3)?;
    let alias = Proxy::start(cluster.servers[1].address())?;
    for (same, reason) in [
        (cluster.urls()[0].clone(), "listed twice"),
        (cluster.servers[0].url(), "lead to the same server"),
        (format!("redis://{}", alias.address()), "lead to the same server"),
    ] {
        let urls = [cluster.urls()[0].clone(), cluster.urls()[1].clone(), same];
        assert_connect_fails(&urls, ErrorKind::InvalidInput, reason).await;
    }
    Ok(())
}

/// A URL that was unreachable when the locker connected later leads to one of the other servers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_server_that_connects_later_cannot_vote() -> Result<()> {
    let cluster = Cluster::start(3)?;
    drop(cluster.locker(short_timeouts()).await?);
    cluster.proxies[2].reject_connections(true);
    let locks = cluster.locker(short_timeouts()).await?;
    cluster.proxies[2].retarget(cluster.servers[0].address());
    cluster.proxies[2].reject_connections(false);
    for _ in 0..10 {
        cycle(&locks).await?;
    }
    cluster.servers[1].kill()?;
    // One server with two URLs is not a majority of three.
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "");
    assert_connect_fails(&cluster.urls(), ErrorKind::InvalidInput, "lead to the same server").await;
    Ok(())
}

#[tokio::test]
async fn unsafe_servers_are_rejected() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let accepting = |urls: &[String]| {
        urls.iter().map(|url| Ok(Target::url(url)?.accepting_eviction())).collect::<Result<Vec<_>>>()
    };
    cluster.servers[1].command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    assert_connect_fails(&cluster.urls(), ErrorKind::UnsafeConfig, "allkeys-lru").await;
    cycle(&RedlockLocker::connect(accepting(&cluster.urls())?, short_timeouts()).await?).await?;
    // Without INFO, a restart would go undetected.
    let without_info =
        RedlockLocker::connect(accepting(&cluster.with_user(&["-info"])?)?, short_timeouts()).await;
    assert_rejected(without_info, ErrorKind::UnsafeConfig, "run ID");
    Ok(())
}

#[tokio::test]
async fn a_majority_is_enough_to_connect() -> Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.locker(short_timeouts()).await?;
    cluster.servers[0].kill()?;
    cycle(&cluster.locker(short_timeouts()).await?).await?;
    cluster.servers[1].kill()?;
    assert_connect_fails(&cluster.urls(), ErrorKind::Unavailable, "3 Redis servers: 2 did not vote").await;
    Ok(())
}

/// Another application stores its own data under the lock's name, which each server reports instead of voting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_data_under_a_lock_name_is_reported() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(short_timeouts()).await?;
    cluster.servers[0].command(&["SET", NAME, "a value"])?;
    cycle(&locks).await?;
    cluster.servers[1].command(&["LPUSH", NAME, "a list"])?;
    let error = assert_rejected(
        locks.try_lock(KEY).await,
        ErrorKind::UnsafeConfig,
        "the 3 Redis servers: 2 rejected",
    );
    let message = error.to_string();
    ensure!(message.contains("another application"), "{message}");
    ensure!(
        cluster.proxies[..2].iter().any(|proxy| message.contains(&proxy.address().to_string())),
        "{message}"
    );
    // A server that rejects the request has responded, so it must not be reported as unreachable.
    cluster.servers[1].kill()?;
    let error = assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "1 did not vote");
    ensure!(error.to_string().contains("another application"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_list_of_servers_is_rejected() -> Result<()> {
    let cluster = Cluster::start(8)?;
    let list =
        |servers: &[usize]| servers.iter().map(|index| cluster.urls()[*index].clone()).collect::<Vec<_>>();
    let locks = RedlockLocker::connect(list(&[0, 1, 2]), short_timeouts()).await?;
    RedlockLocker::connect(list(&[3, 4, 5]), short_timeouts()).await?;
    let guard = locks.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    assert_connect_fails(&list(&[0, 1, 2, 6, 7]), ErrorKind::UnsafeConfig, "a set of 3 servers").await;
    assert_connect_fails(&list(&[0, 6, 7]), ErrorKind::UnsafeConfig, "check the list").await;
    // A client doesn't wait for a slow minority, so this list has no majority without both sets.
    assert_connect_fails(&list(&[0, 3, 6]), ErrorKind::UnsafeConfig, "different sets").await;
    guard.release().await?;
    cycle(&RedlockLocker::connect(list(&[2, 1, 0]), short_timeouts()).await?).await.map(drop)
}

/// A replica's data may be missing the latest votes of its primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_have_no_vote() -> Result<()> {
    log::capture();
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(long_ttl()).await?;
    let contender = cluster.locker(long_ttl()).await?;
    let primary = Redis::start()?;
    let port = primary.port();
    cluster.servers[1].follow(port)?;
    let late = cluster.locker(long_ttl()).await?;
    cycle(&late).await?;
    let warnings = log::warnings_containing(&cluster.proxies[1].address().to_string()).concat();
    ensure!(warnings.contains("replica"), "{warnings:?}");
    let guard = locks.lock(KEY).await?;
    cluster.servers[2].follow(port)?;
    for (result, expected) in [
        (cluster.locker(long_ttl()).await.map(drop), "replica"),
        (contender.try_lock(KEY).await.optional().map(drop), "replica"),
        // This locker has been rejected before, so it temporarily skips a server.
        (late.try_lock(KEY).await.optional().map(drop), "did not vote"),
    ] {
        assert_rejected(result, ErrorKind::Unavailable, expected);
    }
    let verified = guard.verify().await.expect_err("a majority are replicas");
    // Once they have the data of their primary, they have lost the key.
    ensure!([ErrorKind::Unavailable, ErrorKind::Lost].contains(&verified.kind()), "{verified:?}");
    Ok(())
}
