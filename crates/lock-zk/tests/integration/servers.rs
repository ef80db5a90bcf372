//! Servers that disagree on what is agreed, or on how long sessions last, or that have no numbers left.

use std::time::Instant;

use test_cluster::{Scaled, scaled, timing::TIMED_OUT};

use crate::common::*;

/// The sessions of holders last so long.
const TTL: Scaled = Scaled::from_secs(6);

/// The shortest session that servers allow after a change.
const SHORTER: &str = "1000";

/// Waits until `rival` has the key, and fails if the holder believes in it by then.
async fn assert_no_two_believe(guard: &LockGuard, rival: &ZkLocker) -> Result<()> {
    let start = Instant::now();
    loop {
        let next = rival.try_lock(KEY).await;
        let (held, left) = (guard.is_held(), guard.remaining());
        match next {
            Ok(Some(next)) => {
                ensure!(!held, "two believe in one lock, the first for {left:?} more");
                ensure!(next.fencing_token() > guard.fencing_token());
                return Ok(());
            }
            Ok(None) => {}
            Err(error) => ensure!(error.is_transient(), "{error}"),
        }
        ensure!(start.elapsed() < HANG_TIMEOUT.get(), "{TIMED_OUT} nobody gets the key");
        // why: a bounded poll of a condition
        time::sleep(Duration::from_millis(5)).await;
    }
}

/// So patient a follower goes on answering its clients long after the leader has ended their sessions. It keeps no lock
/// alive, and tells no old record.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_cut_off_misleads_nobody() -> Result<()> {
    let ensemble = ZooKeeper::builder().proxied().config("syncLimit", "200").start_cluster(3)?;
    let leader = ensemble.leader()?;
    let (leader, follower) = (ensemble.node(leader), (leader + 1) % 3);
    let there = ensemble.node(follower).address();
    let holder =
        eventually("a session", HANG_TIMEOUT.get(), || locker(there, scaled(Duration::from_secs(4)))).await;
    let reader = eventually("a session", HANG_TIMEOUT.get(), || locker(there, LONG)).await;
    let (writer, by_hand) = (locker(leader.address(), LONG).await?, operator(ensemble.node(follower)).await?);
    do_run(&writer, "jobs", "1").await;
    assert_eq!(reader.last_run("jobs").await?.map(|last| last.run).as_deref(), Some("1"));
    let guard = lock(&holder, KEY).await;
    ensemble.isolate(follower);
    do_run(&writer, "jobs", "2").await;
    let (old, _) = by_hand.get_data("/lock/.run:jobs").await?;
    ensure!(old.starts_with(b"run 1\n"), "the follower has to lag for this test");
    let read = reader.last_run("jobs").await;
    ensure!(read.is_err(), "the follower cannot know what the others agreed on: {read:?}");
    assert_no_two_believe(&guard, &writer).await?;
    ensemble.rejoin(follower);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_servers_are_left_soon() -> Result<()> {
    let ensemble = ZooKeeperCluster::start(3)?;
    // However long the session is, and with a blank before each address but the first.
    let servers = ensemble.connect_string().replace(',', ", ");
    let locks = ZkLocker::connect(&servers, Options::default().with_ttl(LONG)).await?;
    let guard = locks.lock("held").await?;
    for node in ensemble.nodes() {
        node.pause()?;
        lock(&locks, KEY).await.release().await?;
        eventually("a first session", HANG_TIMEOUT.get(), || {
            locker(&servers, scaled(Duration::from_secs(30)))
        })
        .await;
        node.resume()?;
        // The server makes a session only by a vote. Until then the others have no majority without another.
        eventually("a session with the server", HANG_TIMEOUT.get(), || operator(node)).await;
    }
    verified(&guard).await;
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shorter_sessions_make_no_two_holders() -> Result<()> {
    let (zookeeper, proxy, holder) = proxied(TTL.get()).await?;
    let rival = locker(zookeeper.address(), TTL.get()).await?;
    let guard = holder.lock(KEY).await?;
    zookeeper.restart_with("maxSessionTimeout", SHORTER)?;
    eventually("the hold to be verified or lost", HANG_TIMEOUT.get(), || async {
        if guard.is_held() { guard.verify().await } else { Ok(()) }
    })
    .await;
    proxy.reject_connections(true);
    proxy.reset_all();
    assert_no_two_believe(&guard, &rival).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_stays_where_it_lasts() -> Result<()> {
    let ensemble = ZooKeeperCluster::start(3)?;
    let changed = (ensemble.leader()? + 1) % 3;
    let nodes = [changed, (changed + 1) % 3].map(|node| ensemble.node(node));
    let proxies = [Proxy::start(nodes[0].address())?, Proxy::start(nodes[1].address())?];
    let holder = locker(format!("{},{}", proxies[0].address(), proxies[1].address()), TTL.get()).await?;
    let rival = locker(nodes[1].address(), TTL.get()).await?;
    let guard = lock(&holder, KEY).await;
    nodes[0].restart_with("maxSessionTimeout", SHORTER)?;
    ensemble.leader()?;
    for _ in 0..6 {
        proxies.iter().for_each(Proxy::reset_all);
        verified(&guard).await;
    }
    proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    proxies.iter().for_each(Proxy::reset_all);
    assert_no_two_believe(&guard, &rival).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shorter_sessions_are_warned_of_once() -> Result<()> {
    log::capture();
    let (zookeeper, proxy, locks) = proxied(LONG).await?;
    let guard = locks.lock(KEY).await?;
    zookeeper.restart_with("maxSessionTimeout", SHORTER)?;
    let before = proxy.connections();
    becomes("a server that is asked often", true, || Ok(proxy.connections() - before > 10)).await;
    ensure!(guard.is_held(), "the session is still to be moved: {:?}", guard.loss_reason());
    let mut warned = log::warnings_containing(&proxy.address().to_string());
    warned.retain(|line| line.contains("grants a shorter session timeout"));
    assert_eq!(warned.len(), 1, "{warned:?}");
    Ok(())
}

/// As patient as the session that was asked for allows, the holder would find out too late. As patient as the one that
/// was granted allows, it has seconds to spare for its move to another server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_granted_time_counts() -> Result<()> {
    let asked = Options::default().with_ttl(scaled(Duration::from_secs(60)));
    let ensemble = ZooKeeper::builder().config("maxSessionTimeout", "12000").start_cluster(3)?;
    for round in 0..3 {
        let locks = eventually("a session with a follower", HANG_TIMEOUT.get(), || async {
            let locks = ZkLocker::connect(&ensemble.connect_string(), asked.clone()).await?;
            let leader = ensemble.node(ensemble.leader()?).command("cons")?;
            ensure!(!leader.contains("to=12000"), "it is with the leader");
            Ok(locks)
        })
        .await;
        let guard = lock(&locks, KEY).await;
        let has_session =
            |node: &&ZooKeeper| node.command("cons").is_ok_and(|told| told.contains("to=12000"));
        let connected = ensemble.nodes().iter().find(has_session).context("some server has the session")?;
        connected.pause()?;
        let verified = time::timeout(HANG_TIMEOUT.get(), async {
            while let Err(error) = guard.verify().await {
                ensure!(error.kind() != ErrorKind::Lost, "round {round}: {error}");
            }
            Ok(())
        });
        let verified = verified.await;
        connected.resume()?;
        verified??;
        guard.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_sessions_do_not_heap_up() -> Result<()> {
    const CONNECTS: usize = 4;
    let zookeeper = ZooKeeper::start()?;
    let (proxy, late) = (Proxy::start(zookeeper.address())?, scaled(Duration::from_secs(1)));
    proxy.set(ToClient, Delay(late));
    let options = Options::default().with_ttl(scaled(Duration::from_secs(60))).with_request_timeout(late / 2);
    for _ in 0..CONNECTS {
        ZkLocker::connect(&proxy.address().to_string(), options.clone()).await.expect_err("it is late");
    }
    // why: those that opened late have been told so by then
    time::sleep(late).await;
    let dump = zookeeper.command("dump")?;
    let sessions = dump.lines().filter(|line| line.trim_start().starts_with("0x")).count();
    ensure!(sessions <= CONNECTS, "{sessions} sessions after {CONNECTS} who gave up:\n{dump}");
    Ok(())
}

#[test]
fn a_lost_session_is_kept_no_longer() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let rivals = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let rival = rivals.block_on(locker(zookeeper.address(), LONG))?;
    let starved = runtime::Builder::new_current_thread().enable_all().build()?;
    let (locks, guard) = starved.block_on(with_background(starved.handle().clone(), async {
        let locks = locker(zookeeper.address(), TTL.get()).await?;
        let guard = locks.lock(KEY).await?;
        anyhow::Ok((locks, guard))
    }))?;
    // why: past the deadline at two thirds, and before the server ends the session
    thread::sleep(TTL.get() * 3 / 4);
    ensure!(!guard.is_held());
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let go_on = thread::spawn(move || {
        let _ = starved.block_on(ended);
        drop((locks, guard));
    });
    // The guard of the lost lock still lives.
    let next = rivals.block_on(soon("the key of a session that was lost", rival.lock(KEY)))?;
    ensure!(next.is_held());
    drop(end);
    go_on.join().expect("it only waits");
    Ok(())
}

/// At the end of its numbers a server gives the last one to each node, or numbers below zero: there is no order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_without_numbers_is_refused() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    keep_queue(&operator(&zookeeper).await?).await?;
    zookeeper.restart_numbered(QUEUE, i32::MAX - 4)?;
    let (one, other) = (locker(zookeeper.address(), LONG).await?, locker(zookeeper.address(), LONG).await?);
    let mut last = 0;
    for _ in 0..2 {
        let guard = one.lock(KEY).await?;
        ensure!(other.try_lock(KEY).await.ok().flatten().is_none(), "two hold one lock");
        ensure!(guard.fencing_token().get() > last);
        last = guard.fencing_token().get();
        guard.release().await?;
    }
    for locks in [&one, &other].repeat(10) {
        assert_rejected(locks.lock(KEY).await, ErrorKind::Unavailable, "numbers");
    }
    let operator = operator(&zookeeper).await?;
    eventually("the queue to be removed", HANG_TIMEOUT.get(), || async {
        for path in [&format!("{QUEUE}/kept"), QUEUE] {
            let deleted = operator.delete(path, None).await;
            ensure!(matches!(deleted, Ok(()) | Err(zookeeper_client::Error::NoNode)), "{deleted:?}");
        }
        Ok(())
    })
    .await;
    let guard = one.lock(KEY).await?;
    ensure!(other.try_lock(KEY).await?.is_none());
    ensure!(guard.fencing_token().get() > last, "tokens go on");
    Ok(guard.release().await?)
}

/// The end of a session is one transaction with the paths of all its nodes. Servers write one that they cannot read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_long_keys_take_no_server_along() -> Result<()> {
    // The longest key there is; in the name of a node it takes three times as much.
    let long_key = |number: usize| format!("{number:/>4096}");
    let zookeeper = ZooKeeper::builder().default_config().start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let locks = locker(proxy.address(), scaled(Duration::from_secs(10))).await?;
    let mut guards = Vec::new();
    for number in 0..200 {
        guards.push(lock(&locks, &long_key(number)).await);
    }
    proxy.reject_connections(true);
    proxy.reset_all();
    join_all(guards.iter().map(|guard| soon("the loss", guard.lost()))).await;
    becomes("nodes of sessions", Some("0".to_owned()), || {
        let answer = zookeeper.command("mntr")?;
        let left = answer.lines().find_map(|line| line.strip_prefix("zk_ephemerals_count"));
        Ok(left.map(|left| left.trim().to_owned()))
    })
    .await;
    zookeeper.restart()?;
    let next = locker(zookeeper.address(), scaled(Duration::from_secs(10))).await?;
    Ok(lock(&next, &long_key(0)).await.release().await?)
}
