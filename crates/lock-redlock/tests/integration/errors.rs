//! Sets of servers that cannot work are refused, with the reason.

use lock_core::backend::Effect;

use crate::common::*;

async fn refused(urls: &[String], kind: ErrorKind, reason: &str) {
    let error = assert_rejected(RedlockLocker::connect(urls, patient()).await, kind, reason);
    assert_eq!(error.effect(), Effect::None, "{error:?}");
}

#[tokio::test]
async fn each_server_has_one_vote() -> Result<()> {
    for (count, reason) in
        [(0, "at least 3"), (1, "at least 3"), (2, "at least 3"), (4, "odd number"), (6, "odd number")]
    {
        let urls: Vec<_> = (1..=count).map(|port| format!("redis://127.0.0.1:{port}")).collect();
        refused(&urls, ErrorKind::InvalidInput, reason).await;
    }
    let set = Set::start(3)?;
    let another_way = Proxy::start(set.servers[1].address())?;
    for (same, reason) in [
        (set.urls()[0].clone(), "listed twice"),
        (set.servers[0].url(), "lead to the same server"),
        (format!("redis://{}", another_way.address()), "lead to the same server"),
    ] {
        let urls = [set.urls()[0].clone(), set.urls()[1].clone(), same];
        refused(&urls, ErrorKind::InvalidInput, reason).await;
    }
    Ok(())
}

/// A server that was down when the others were connected to turns out to be one of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_double_that_comes_later_has_no_vote() -> Result<()> {
    let set = Set::start(3)?;
    drop(set.locker(patient()).await?);
    set.proxies[2].reject_connections(true);
    let locks = set.locker(patient()).await?;
    set.proxies[2].retarget(set.servers[0].address());
    set.proxies[2].reject_connections(false);
    for _ in 0..10 {
        cycle(&locks).await?;
    }
    set.servers[1].kill()?;
    // One server with two addresses is no majority of three.
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "");
    refused(&set.urls(), ErrorKind::InvalidInput, "lead to the same server").await;
    Ok(())
}

#[tokio::test]
async fn unsafe_servers_are_refused() -> Result<()> {
    let set = Set::start(3)?;
    let accepting = |urls: &[String]| {
        urls.iter().map(|url| Ok(Target::url(url)?.accepting_eviction())).collect::<Result<Vec<_>>>()
    };
    set.servers[1].command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    refused(&set.urls(), ErrorKind::UnsafeConfig, "allkeys-lru").await;
    cycle(&RedlockLocker::connect(accepting(&set.urls())?, patient()).await?).await?;
    // A restart would not be noticed.
    let blind = RedlockLocker::connect(accepting(&set.with_user(&["-info"])?)?, patient()).await;
    assert_rejected(blind, ErrorKind::UnsafeConfig, "run ID");
    Ok(())
}

#[tokio::test]
async fn a_majority_is_enough_to_connect() -> Result<()> {
    let set = Set::start(3)?;
    set.locker(patient()).await?;
    set.servers[0].kill()?;
    cycle(&set.locker(patient()).await?).await?;
    set.servers[1].kill()?;
    refused(&set.urls(), ErrorKind::Unavailable, "3 Redis servers: 2 did not vote").await;
    Ok(())
}

/// Another program uses the name, and not for a lock: each server says so when it is asked for its vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_others_keep_is_reported() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(patient()).await?;
    set.servers[0].command(&["SET", NAME, "a value"])?;
    cycle(&locks).await?;
    set.servers[1].command(&["LPUSH", NAME, "a list"])?;
    let error = assert_rejected(
        locks.try_lock(KEY).await,
        ErrorKind::UnsafeConfig,
        "the 3 Redis servers: 2 rejected",
    );
    let shown = error.to_string();
    ensure!(shown.contains("another application"), "{shown}");
    ensure!(set.proxies[..2].iter().any(|proxy| shown.contains(&proxy.address().to_string())), "{shown}");
    // Who refuses answers, so nobody should look for it.
    set.servers[1].kill()?;
    let error = assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "1 did not vote");
    ensure!(error.to_string().contains("another application"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_logs_are_warned_of() -> Result<()> {
    log::capture();
    let aof = || Redis::builder().persistence(Persistence::AofAlways);
    let servers = [
        aof().start()?,
        aof().config("no-appendfsync-on-rewrite", "yes").start()?,
        aof().config("appendfsync", "everysec").start()?,
    ];
    RedlockLocker::connect(servers.iter().map(Redis::url), patient()).await?;
    let warned =
        servers.each_ref().map(|redis| log::warnings_containing(&redis.address().to_string()).concat());
    ensure!(warned[0].is_empty(), "{}", warned[0]);
    ensure!(warned[1].contains("no-appendfsync-on-rewrite") && warned[1].contains("power failure"));
    ensure!(warned[2].contains("appendfsync") && warned[2].contains("power failure"));
    Ok(())
}

/// What they have may be older than what their primaries have granted since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_have_no_vote() -> Result<()> {
    log::capture();
    let set = Set::start(3)?;
    let (locks, rival) = (set.locker(long()).await?, set.locker(long()).await?);
    let primary = Redis::start()?;
    let port = primary.port().to_string();
    set.servers[1].command(&["REPLICAOF", "127.0.0.1", &port])?;
    let late = set.locker(long()).await?;
    cycle(&late).await?;
    let warned = log::warnings_containing(&set.proxies[1].address().to_string()).concat();
    ensure!(warned.contains("replica"), "{warned:?}");
    let guard = locks.lock(KEY).await?;
    set.servers[2].command(&["REPLICAOF", "127.0.0.1", &port])?;
    for (answer, words) in [
        (set.locker(long()).await.map(drop), "replica"),
        (rival.try_lock(KEY).await.map(drop), "replica"),
        // These have been refused before, and leave a server out for a moment.
        (late.try_lock(KEY).await.map(drop), "did not vote"),
    ] {
        assert_rejected(answer, ErrorKind::Unavailable, words);
    }
    let verified = guard.verify().await.expect_err("a majority are replicas");
    // Once they have the data of their primary, they have lost the key.
    ensure!([ErrorKind::Unavailable, ErrorKind::Lost].contains(&verified.kind()), "{verified:?}");
    Ok(())
}
