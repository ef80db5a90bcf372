//! Servers that crash, stall, respond slowly or reject requests while locks are acquired, held and released.

use test_cluster::{scaled, timing::TIMED_OUT};

use crate::{common::*, contention::take_turns};

/// The cleanup of a dropped guard never finishes on a frozen server, and `try_lock` must not wait for that.
#[tokio::test]
async fn frozen_server_does_not_hide_another_holder_behind_a_dropped_guard() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let (locks, other) = (cluster.locker(long_ttl()).await?, cluster.locker(long_ttl()).await?);
    let guard = locks.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    cluster.servers[2].pause()?;
    drop(guard);
    let _held = soon("the key", other.lock(KEY)).await?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_none());
    Ok(())
}

/// For each kind of fault, two of five servers fail one after the other, each while a lock is held for longer than its
/// TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_the_failure_of_a_minority() -> Result<()> {
    type Fault = fn(&Cluster, usize);
    let faults: [(&str, Fault); 5] = [
        ("dead", |cluster, server| cluster.servers[server].kill().expect("killed")),
        ("frozen", |cluster, server| cluster.servers[server].pause().expect("paused")),
        ("partitioned", |cluster, server| cluster.proxies[server].set(ToServer, Swallow)),
        ("slow", |cluster, server| {
            cluster.proxies[server].set(ToClient, Delay(scaled(Duration::from_millis(300))))
        }),
        ("without data", |cluster, server| {
            cluster.servers[server].restart_without_data().expect("restarted")
        }),
    ];
    let survive = async |fail: Fault| -> Result<()> {
        let cluster = Cluster::start(5)?;
        let ttl = scaled(Duration::from_secs(5));
        let locks = cluster.locker(options_with_ttl(ttl)).await?;
        let contender = cluster.locker(options_with_ttl(ttl)).await?;
        for broken in 0..2 {
            let guard = locks.lock(KEY).await?;
            fail(&cluster, broken);
            let started = Instant::now();
            while started.elapsed() < ttl + scaled(Duration::from_secs(1)) {
                ensure!(
                    guard.is_held(),
                    "with {} servers broken the lock was lost: {:?}",
                    broken + 1,
                    guard.loss_reason()
                );
                ensure!(contender.try_lock(KEY).await.optional()?.is_none(), "a held lock was acquired");
                locks.lock("another").await?.release().await?;
                // why: a pause between rounds
                time::sleep(Duration::from_millis(20)).await;
            }
            guard.verify().await?;
            guard.release().await?;
            // A key that is free on a majority can be acquired, even while the other releases are still in flight.
            soon("the key", contender.lock(KEY)).await?.release().await?;
        }
        Ok(())
    };
    let survived = join_all(faults.map(async |(name, fail)| survive(fail).await.context(name))).await;
    survived.into_iter().collect()
}

/// One server has been down for a while, and now a second one stops responding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_failure_that_cost_the_quorum_is_the_cause() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = RedlockLocker::connect(cluster.servers.iter().map(Redis::url), short_ttl()).await?;
    cluster.servers[0].kill()?;
    locks.lock("another").await?.release().await?;
    cluster.servers[1].pause()?;
    let error: anyhow::Error =
        locks.try_lock(KEY).await.optional().err().context("one server is not a quorum")?.into();
    ensure!(format!("{error:#}").contains("no response within"), "{error:#}");
    Ok(())
}

/// A server that failed is skipped for a fifth of the request timeout, and here another fails meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_server_is_contacted_if_the_quorum_needs_it() -> Result<()> {
    // The server is no longer skipped if a background cleanup reaches it before the last acquire, so try several times.
    for _ in 0..5 {
        let cluster = Cluster::start(3)?;
        let options = long_ttl().with_request_timeout(Duration::from_secs(600)).with_recovery_pause(false);
        let locks = RedlockLocker::connect(cluster.servers.iter().map(Redis::url), options).await?;
        cluster.servers[0].kill()?;
        // With a second server down, the acquire has to observe both failures.
        cluster.servers[1].kill()?;
        ensure!(locks.try_lock("another").await.optional().is_err());
        cluster.servers[1].restart()?;
        cycle(&locks).await?;
        cluster.servers[0].restart()?;
        cluster.servers[2].kill()?;
        ensure!(locks.try_lock(KEY).await.optional()?.is_some(), "a majority is available");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_is_reported_as_unavailable() -> Result<()> {
    let cluster = Cluster::start(5)?;
    let locks = cluster.locker(short_timeouts()).await?;
    let contender = cluster.locker(short_timeouts()).await?;
    let guard = locks.lock(KEY).await?;
    cluster.wait_for_votes(5).await;
    cluster.servers[..3].iter().try_for_each(Redis::pause)?;
    for result in [
        contender.try_lock(KEY).await.optional().map(drop),
        contender.try_lock("another").await.optional().map(drop),
        guard.verify().await,
        cluster.locker(short_timeouts()).await.map(drop),
    ] {
        let error = assert_rejected(result, ErrorKind::Unavailable, "");
        ensure!(error.is_transient(), "a missing quorum must be transient: {error:?}");
    }
    ensure!(guard.is_held(), "the lock was lost before its deadline: {:?}", guard.loss_reason());
    cluster.servers[..3].iter().try_for_each(Redis::resume)?;
    eventually("the majority to be back", HANG_TIMEOUT.get(), || guard.verify()).await;
    guard.release().await?;
    cluster.wait_for_votes(0).await;
    Ok(())
}

/// One server is unresponsive and another is slow. The client waits for neither.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_minority_does_not_delay_locking() -> Result<()> {
    const ROUNDS: u32 = 20;
    let cluster = Cluster::start(5)?;
    let timeout = scaled(Duration::from_secs(60));
    let options = || Options::default().with_ttl(10 * timeout).with_request_timeout(timeout);
    cluster.locker(options()).await?;
    cluster.servers[0].pause()?;
    cluster.set_behaviour(1..2, ToServer, Delay(timeout / 20));
    let start = Instant::now();
    let locks = cluster.locker(options()).await?;
    for _ in 0..ROUNDS {
        cycle(&locks).await?;
    }
    let took = start.elapsed();
    // This is how long it would take to wait for the slow server in just half of the rounds.
    ensure!(took < timeout / 2, "{TIMED_OUT} {ROUNDS} rounds took {took:?}");
    cluster.servers[0].resume()?;
    cluster.set_behaviour(1..2, ToServer, Pass);
    cluster.wait_for_votes(0).await;
    Ok(())
}

/// The holder blocks the only thread of its runtime.
#[tokio::test]
async fn holder_with_a_blocked_runtime_gets_all_votes() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(short_ttl()).await?;
    cluster.set_behaviour(0..1, ToServer, Delay(Duration::from_millis(50)));
    let guard = locks.lock(KEY).await?;
    // The thread does nothing else meanwhile.
    test_cluster::eventually("all votes", HANG_TIMEOUT.get(), || {
        ensure!(cluster.votes()? == 3);
        Ok(())
    })?;
    // why: longer than the lease
    thread::sleep(scaled(Duration::from_secs(3)));
    ensure!(guard.is_held(), "the lock was not renewed: {:?}", guard.loss_reason());
    drop(guard);
    cluster.wait_for_votes(0).await;
    Ok(())
}

/// A release is also sent over the connections that have stalled since the acquire, and any of them may free the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_succeeds_after_all_connections_stalled() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(short_timeouts()).await?;
    for round in 0..10 {
        let guard = locks.lock(KEY).await?;
        cluster.servers.iter().try_for_each(Redis::pause)?;
        ensure!(locks.try_lock("another").await.optional().is_err(), "all servers are paused");
        cluster.servers.iter().try_for_each(Redis::resume)?;
        guard.release().await.with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

/// The other servers confirm the release, so no cleanup follows it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_reaches_a_server_after_a_failed_reconnect() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    cluster.wait_until_idle().await;
    cluster.force_failed_reconnect(0);
    guard.release().await?;
    cluster.wait_for_votes(0).await;
    Ok(())
}

const LOCKS: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_does_not_log_a_warning_per_lock() -> Result<()> {
    log::capture();
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(short_ttl().with_prefix("outage")).await?;
    let guards = hold_many(&locks, LOCKS).await?;
    let before = cluster.requests().iter().sum::<u64>();
    // Each lock is renewed about four times, on three servers.
    assert_held_for(&guards, scaled(Duration::from_secs(2))).await;
    let requests = cluster.requests().iter().sum::<u64>() - before;
    ensure!((1..=LOCKS as u64 * 6).contains(&requests), "{requests} requests renewed {LOCKS} leases");
    cluster.proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    cluster.proxies.iter().for_each(Proxy::reset_all);
    join_all(guards.iter().map(|guard| soon("the loss", guard.lost()))).await;
    let warnings =
        cluster.proxies.iter().flat_map(|proxy| log::warnings_containing(&proxy.address().to_string()));
    let warnings: Vec<_> = warnings.filter(|line| !line.contains("was lost")).collect();
    ensure!(warnings.len() < 20, "{} warnings, such as {}", warnings.len(), warnings[0]);
    Ok(())
}

/// Two servers have lost one lock, and a third is unresponsive. That lock has no majority, but the other locks do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_one_lock_does_not_affect_the_others() -> Result<()> {
    let cluster = Cluster::start(5)?;
    let locks = cluster.locker(short_ttl()).await?;
    let guards = hold_many(&locks, LOCKS).await?;
    let (affected, others) = guards.split_first().expect("there is at least one guard");
    cluster.servers[0].pause()?;
    let name = locks.name_in_redis(affected.key().as_str())?;
    cluster.servers[1..3].iter().try_for_each(|redis| redis.command(&["DEL", &name]).map(drop))?;
    soon("the loss", affected.lost()).await;
    assert_held_for(others, scaled(Duration::from_secs(4))).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_default_config_can_restart_under_contention() -> Result<()> {
    let cluster = Cluster::with_persistence(&[Persistence::ServerDefault; 3])?;
    let turns = take_turns(&cluster, 6).await?;
    cluster.servers[0].restart()?;
    turns.await?;
    cluster.wait_for_votes(0).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn leader_survives_password_rotations() -> Result<()> {
    let cluster = Cluster::start(3)?;
    lock_conformance::assert_survives_rotations(
        async |number| {
            let password = format!("secret{number}");
            let rule = format!(">{password}");
            cluster
                .command_all(&["ACL", "SETUSER", "ann", "reset", "on", &rule, "~*", "&*", "+@all"])
                .unwrap();
            lock_redlock::Credential::new(password).with_username("ann")
        },
        async || {
            cluster.command_all(&["ACL", "SETUSER", "ben", "on", ">secret", "~*", "&*", "+@all"]).unwrap();
            cluster.command_all(&["ACL", "SETUSER", "ann", "-@all"]).unwrap();
            lock_redlock::Credential::new("secret").with_username("ben")
        },
        lock_conformance::DeniedRequest::IsRetried,
        async |provider, options| {
            let target = |url: String| Target::url(&url).unwrap().with_credential_provider(provider.clone());
            (*RedlockLocker::connect(cluster.urls().into_iter().map(target), options).await.unwrap()).clone()
        },
        || cluster.proxies.iter().for_each(Proxy::reset_all),
    )
    .await;
    Ok(())
}
