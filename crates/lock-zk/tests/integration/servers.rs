//! Servers that lag, disagree about session timeouts, or run out of sequence numbers.

use std::time::Instant;

use test_cluster::{Scaled, scaled, timing::TIMED_OUT};

use crate::common::*;

/// The session timeout of holders.
const TTL: Scaled = Scaled::from_secs(6);

/// The value of `maxSessionTimeout` after a reconfiguration, in milliseconds.
const REDUCED_MAX_TIMEOUT: &str = "1000";

/// Waits until `contender` acquires the key, and fails if `guard` still considers it held at that time.
async fn assert_no_overlap(guard: &LockGuard, contender: &ZkLocker) -> Result<()> {
    let start = Instant::now();
    loop {
        let next = contender.try_lock(KEY).await.optional();
        let held = guard.is_held();
        let remaining = guard.remaining();
        match next {
            Ok(Some(next)) => {
                ensure!(!held, "two clients consider the lock held, the first for {remaining:?} more");
                ensure!(next.fencing_token() > guard.fencing_token());
                return Ok(());
            }
            Ok(None) => {}
            Err(error) => ensure!(error.is_transient(), "{error}"),
        }
        ensure!(start.elapsed() < HANG_TIMEOUT.get(), "{TIMED_OUT} the contender never acquired the key");
        // why: a bounded poll of a condition
        time::sleep(Duration::from_millis(5)).await;
    }
}

/// With this `syncLimit`, a follower continues to respond to its clients long after the leader has expired their
/// sessions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_follower_does_not_renew_locks_or_serve_stale_history() -> Result<()> {
    let ensemble = ZooKeeper::builder().proxied().config("syncLimit", "200").start_cluster(3)?;
    let leader = ensemble.leader()?;
    let (leader, follower) = (ensemble.node(leader), (leader + 1) % 3);
    let follower_address = ensemble.node(follower).address();
    let holder = eventually("a session", HANG_TIMEOUT.get(), || {
        locker(follower_address, scaled(Duration::from_secs(4)))
    })
    .await;
    let reader = eventually("a session", HANG_TIMEOUT.get(), || locker(follower_address, LONG_TTL)).await;
    let writer = locker(leader.address(), LONG_TTL).await?;
    let plain_client = operator(ensemble.node(follower)).await?;
    do_run(&writer, "jobs", "1").await;
    assert_eq!(reader.last_run("jobs").await?.map(|last| last.run).as_deref(), Some("1"));
    let guard = lock(&holder, KEY).await;
    ensemble.isolate(follower);
    do_run(&writer, "jobs", "2").await;
    let (old, _) = plain_client.get_data("/lock/.run:jobs").await?;
    ensure!(old.starts_with(b"run 1\n"), "the follower has to lag for this test");
    let read = reader.last_run("jobs").await;
    ensure!(read.is_err(), "the follower cannot know what the others agreed on: {read:?}");
    assert_no_overlap(&guard, &writer).await?;
    ensemble.rejoin(follower);
    Ok(())
}

/// A single server closes the old connection when a session moves, but another member of an ensemble keeps it open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_rejects_an_acquire_after_its_session_has_moved() -> Result<()> {
    let ensemble = ZooKeeperCluster::start(3)?;
    let operator = operator(ensemble.node(ensemble.leader()?)).await?;
    create_permanent_queue(&operator).await?;
    // These are moves from the leader, to the leader, and between followers.
    for (old, new) in [(0, 1), (1, 2), (2, 0)] {
        let proxy = Proxy::start(ensemble.node(old).address())?;
        let locks = locker(proxy.address(), LONG_TTL).await?;
        let session = lock(&locks, "another").await;
        wait_for_watches(ensemble.node(old), 1).await;
        proxy.intercept(0);
        tokio::select! {
            attempt = locks.try_lock(KEY) => panic!("{attempt:?}"),
            () = becomes("the request", true, || Ok(proxy.has_intercepted())) => {}
        }
        let delayed = proxy.take_intercepted().context("no request")?;
        proxy.retarget(ensemble.node(new).address());
        delayed.disconnect_client();
        soon("the cleanup", locks.close()).await;
        becomes("the old and the new connection", 2, || Ok(proxy.open_connections())).await;
        delayed.deliver();
        becomes("the old server to close its connection", 1, || Ok(proxy.open_connections())).await;
        assert_verified(&session).await;
        assert_eq!(queue(&operator).await?, [""; 0], "the session moved from server {old} to {new}");
        session.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_over_from_a_paused_server() -> Result<()> {
    let ensemble = ZooKeeperCluster::start(3)?;
    // The failover is quick even with a long TTL. This also tests spaces between the addresses.
    let servers = ensemble.connect_string().replace(',', ", ");
    let locks = ZkLocker::connect(&servers, Options::default().with_ttl(LONG_TTL)).await?;
    let guard = locks.lock("held").await?;
    for node in ensemble.nodes() {
        node.pause()?;
        lock(&locks, KEY).await.release().await?;
        eventually("a first session", HANG_TIMEOUT.get(), || {
            locker(&servers, scaled(Duration::from_secs(30)))
        })
        .await;
        node.resume()?;
        // Opening a session requires a quorum, so this shows that the server has rejoined. Until then, pausing another
        // one would leave no majority.
        eventually("a session with the server", HANG_TIMEOUT.get(), || operator(node)).await;
    }
    assert_verified(&guard).await;
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_exclusion_holds_after_max_session_timeout_is_reduced() -> Result<()> {
    let (zookeeper, proxy, holder) = proxied(TTL.get()).await?;
    let contender = locker(zookeeper.address(), TTL.get()).await?;
    let guard = holder.lock(KEY).await?;
    zookeeper.restart_with("maxSessionTimeout", REDUCED_MAX_TIMEOUT)?;
    eventually("the hold to be verified or lost", HANG_TIMEOUT.get(), || async {
        if guard.is_held() { guard.verify().await } else { Ok(()) }
    })
    .await;
    proxy.reject_connections(true);
    proxy.reset_all();
    assert_no_overlap(&guard, &contender).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_avoids_a_server_with_a_shorter_timeout() -> Result<()> {
    let ensemble = ZooKeeperCluster::start(3)?;
    let changed = (ensemble.leader()? + 1) % 3;
    let nodes = [changed, (changed + 1) % 3].map(|node| ensemble.node(node));
    let proxies = [Proxy::start(nodes[0].address())?, Proxy::start(nodes[1].address())?];
    let holder = locker(format!("{},{}", proxies[0].address(), proxies[1].address()), TTL.get()).await?;
    let contender = locker(nodes[1].address(), TTL.get()).await?;
    let guard = lock(&holder, KEY).await;
    nodes[0].restart_with("maxSessionTimeout", REDUCED_MAX_TIMEOUT)?;
    ensemble.leader()?;
    for _ in 0..6 {
        proxies.iter().for_each(Proxy::reset_all);
        assert_verified(&guard).await;
    }
    proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    proxies.iter().for_each(Proxy::reset_all);
    assert_no_overlap(&guard, &contender).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reduced_session_timeout_causes_one_warning() -> Result<()> {
    log::capture();
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    // A long request timeout must not lengthen the pauses between connection attempts.
    let options = Options::default().with_ttl(LONG_TTL).with_request_timeout(LONG_TTL / 5);
    let locks = ZkLocker::connect(&proxy.address().to_string(), options).await?;
    let guard = locks.lock(KEY).await?;
    // If the server ignored a connection while it was starting, that attempt would outlast the test.
    proxy.reject_connections(true);
    zookeeper.restart_with("maxSessionTimeout", REDUCED_MAX_TIMEOUT)?;
    proxy.reject_connections(false);
    let before = proxy.connections();
    becomes("repeated connection attempts", true, || Ok(proxy.connections() - before > 10)).await;
    ensure!(guard.is_held(), "the session is still to be moved: {:?}", guard.loss_reason());
    let mut logged = log::warnings_containing(&proxy.address().to_string());
    logged.retain(|line| line.contains("grants a shorter session timeout"));
    assert_eq!(logged.len(), 1, "{logged:?}");
    Ok(())
}

/// With a connection timeout based on the requested TTL, the holder would detect the failure too late. Based on the
/// granted TTL, it has several seconds to move to another server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_timeout_follows_the_granted_session_timeout() -> Result<()> {
    let options = Options::default().with_ttl(scaled(Duration::from_secs(60)));
    let ensemble = ZooKeeper::builder().config("maxSessionTimeout", "12000").start_cluster(3)?;
    for round in 0..3 {
        let locks = eventually("a session with a follower", HANG_TIMEOUT.get(), || async {
            let locks = ZkLocker::connect(&ensemble.connect_string(), options.clone()).await?;
            let leader = ensemble.node(ensemble.leader()?).command("cons")?;
            ensure!(!leader.contains("to=12000"), "the session is connected to the leader");
            Ok(locks)
        })
        .await;
        let guard = lock(&locks, KEY).await;
        let has_session =
            |node: &&ZooKeeper| node.command("cons").is_ok_and(|response| response.contains("to=12000"));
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
async fn timed_out_connects_do_not_accumulate_sessions() -> Result<()> {
    const CONNECTS: usize = 4;
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let delay = scaled(Duration::from_secs(1));
    proxy.set(ToClient, Delay(delay));
    let options =
        Options::default().with_ttl(scaled(Duration::from_secs(60))).with_request_timeout(delay / 2);
    for _ in 0..CONNECTS {
        ZkLocker::connect(&proxy.address().to_string(), options.clone())
            .await
            .expect_err("connecting times out");
    }
    // why: the delayed responses must have arrived
    time::sleep(delay).await;
    let dump = zookeeper.command("dump")?;
    let sessions = dump.lines().filter(|line| line.trim_start().starts_with("0x")).count();
    ensure!(sessions <= CONNECTS, "{sessions} sessions after {CONNECTS} timeouts:\n{dump}");
    Ok(())
}

#[test]
fn session_is_not_renewed_after_its_deadline() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let contender_runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let contender = contender_runtime.block_on(locker(zookeeper.address(), LONG_TTL))?;
    let starved = runtime::Builder::new_current_thread().enable_all().build()?;
    let (locks, guard) = starved.block_on(with_background(starved.handle().clone(), async {
        let locks = locker(zookeeper.address(), TTL.get()).await?;
        let guard = locks.lock(KEY).await?;
        anyhow::Ok((locks, guard))
    }))?;
    // why: past the deadline at two thirds of the TTL, but before the server expires the session
    thread::sleep(TTL.get() * 3 / 4);
    ensure!(!guard.is_held());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let resumed = thread::spawn(move || {
        let _ = starved.block_on(stopped);
        drop((locks, guard));
    });
    // The guard of the lost lock has not been dropped.
    let next = contender_runtime.block_on(soon("the key of a session that was lost", contender.lock(KEY)))?;
    ensure!(next.is_held());
    drop(stop);
    resumed.join().expect("the thread does not panic");
    Ok(())
}

/// After the last sequence number, a server repeats it or uses negative numbers, so nodes can't be ordered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_fails_when_sequence_numbers_are_exhausted() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    create_permanent_queue(&operator(&zookeeper).await?).await?;
    zookeeper.restart_numbered(QUEUE, i32::MAX - 4)?;
    let first = locker(zookeeper.address(), LONG_TTL).await?;
    let second = locker(zookeeper.address(), LONG_TTL).await?;
    let mut last = 0;
    for _ in 0..2 {
        let guard = first.lock(KEY).await?;
        ensure!(
            second.try_lock(KEY).await.optional().ok().flatten().is_none(),
            "two clients hold the same lock"
        );
        ensure!(guard.fencing_token().get() > last);
        last = guard.fencing_token().get();
        guard.release().await?;
    }
    for locks in [&first, &second].repeat(10) {
        assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "numbers");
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
    let guard = first.lock(KEY).await?;
    ensure!(second.try_lock(KEY).await.optional()?.is_none());
    ensure!(guard.fencing_token().get() > last, "tokens continue to increase");
    Ok(guard.release().await?)
}

/// ZooKeeper logs all of a session's paths in one transaction when it expires, and can't restart if that is too large.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_restarts_after_a_session_with_many_long_keys_expires() -> Result<()> {
    // This is the longest valid key, and encoding triples its length.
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
        let response = zookeeper.command("mntr")?;
        let remaining = response.lines().find_map(|line| line.strip_prefix("zk_ephemerals_count"));
        Ok(remaining.map(|remaining| remaining.trim().to_owned()))
    })
    .await;
    zookeeper.restart()?;
    let next = locker(zookeeper.address(), scaled(Duration::from_secs(10))).await?;
    Ok(lock(&next, &long_key(0)).await.release().await?)
}

/// A move would take longer than the session has left. The times are not scaled, because they test the default options.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_stays_on_a_server_that_is_slower_than_the_connection_timeout() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let address = proxy.address().to_string();
    let locks =
        eventually("a session", HANG_TIMEOUT.get(), || ZkLocker::connect(&address, Options::default())).await;
    let guard = lock(&locks, KEY).await;
    proxy.set(ToClient, Delay(Duration::from_millis(2500)));
    let lost = time::timeout(Duration::from_secs(10), guard.lost()).await;
    ensure!(lost.is_err(), "{} the lock was lost", test_cluster::timing::TIMED_OUT);
    Ok(())
}
