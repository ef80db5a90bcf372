//! Sharing locks with other Redlock libraries.

use lock_redlock::secondary;

use crate::common::*;

const THEY_ACQUIRE: [&str; 5] = ["SET", KEY, "theirs", "PX", "3600000"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn needs_a_majority_and_treats_a_split_vote_as_contention() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let primary = cluster.direct_locker().await?;
    let connect = async |servers: usize| {
        let secondary = secondary(cluster.urls().into_iter().take(servers), long_ttl()).await?;
        anyhow::Ok(primary.also_locking(secondary))
    };
    cluster.servers[0].command(&THEY_ACQUIRE)?;
    connect(3).await?.lock(KEY).await?.release().await?;
    cluster.proxies[2].reject_connections(true);
    for servers in [2, 3] {
        cluster.wait_until_empty().await;
        ensure!(connect(servers).await?.try_lock(KEY).await.optional()?.is_none());
        becomes("our vote", Some(0), || Ok(cluster.servers[1].command(&["EXISTS", KEY])?.as_int())).await;
    }
    let locks = connect(3).await?;
    let waiter = wait(&locks, KEY);
    assert_eq!(cluster.servers[0].command(&["PEXPIRE", KEY, "50"])?.as_int(), Some(1));
    let guard = served(waiter).await;

    cluster.proxies[1].reject_connections(true);
    cluster.proxies[1].reset_all();
    assert_rejected(guard.verify().await, ErrorKind::Unavailable, "127.0.0.1");
    assert_rejected(locks.try_lock("another").await, ErrorKind::Unavailable, "127.0.0.1");
    assert_rejected(secondary(cluster.urls(), long_ttl()).await, ErrorKind::Unavailable, "cannot connect");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_server_is_not_awaited_and_gets_the_release_later() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let options = long_ttl().with_request_timeout(Duration::from_secs(900));
    let locks = cluster.direct_locker().await?.also_locking(secondary(cluster.urls(), options).await?);
    eventually("a vote of the last server", HANG_TIMEOUT.get(), || async {
        let _guard = locks.lock("another").await?;
        ensure!(cluster.servers[2].command(&["EXISTS", "another"])?.as_int() == Some(1));
        Ok(())
    })
    .await;
    cluster.set_behaviour(2..3, ToServer, Stall);
    soon("the release", served(wait(&locks, KEY)).await.release()).await?;
    let _later = served(wait(&locks, "later")).await;
    cluster.set_behaviour(2..3, ToServer, Pass);
    cluster.wait_for_int(&["EXISTS", "later"], 1).await;
    cluster.wait_for_int(&["EXISTS", KEY], 0).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_reaches_a_server_after_a_failed_reconnect() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.direct_locker().await?.also_locking(secondary(cluster.urls(), long_ttl()).await?);
    // An acquire skips a server that is still connecting.
    let guard = eventually("all votes", HANG_TIMEOUT.get(), || async {
        let guard = locks.lock(KEY).await?;
        cluster.wait_until_idle().await;
        ensure!(cluster.command_all(&["EXISTS", KEY])?.iter().all(|exists| exists.as_int() == Some(1)));
        Ok(guard)
    })
    .await;
    cluster.force_failed_reconnect(0);
    guard.release().await?;
    cluster.wait_for_int(&["EXISTS", KEY], 0).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_or_missing_servers_are_rejected() -> Result<()> {
    let cluster = Cluster::start(1)?;
    let url = format!("redis://{}", cluster.servers[0].address());
    for (urls, message) in [
        (vec![], "no Redis servers"),
        (vec![url.clone(), format!("{url}/1")], "listed twice"),
        (vec![url, cluster.urls().remove(0)], "the same server"),
    ] {
        assert_rejected(secondary(urls, long_ttl()).await, ErrorKind::InvalidInput, message);
    }
    Ok(())
}
