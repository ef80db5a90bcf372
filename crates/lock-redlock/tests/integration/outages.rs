//! Servers that die, freeze, answer late or refuse while locks are taken, held and given back.

use test_cluster::{scaled, timing::TIMED_OUT};

use crate::{common::*, contention::take_turns};

/// Whatever breaks one server after the other up to a minority of five, each time while a lock is held for longer than
/// its lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_may_fail() -> Result<()> {
    type Fault = fn(&Set, usize);
    let faults: [(&str, Fault); 5] = [
        ("dead", |set, server| set.servers[server].kill().expect("killed")),
        ("frozen", |set, server| set.servers[server].pause().expect("paused")),
        ("cut off", |set, server| set.proxies[server].set(ToServer, Swallow)),
        ("slow", |set, server| set.proxies[server].set(ToClient, Delay(scaled(Duration::from_millis(300))))),
        ("without data", |set, server| set.servers[server].restart_without_data().expect("restarted")),
    ];
    let survive = async |fail: Fault| -> Result<()> {
        let set = Set::start(5)?;
        let ttl = scaled(Duration::from_secs(5));
        let (locks, rival) =
            (set.locker(options_with_ttl(ttl)).await?, set.locker(options_with_ttl(ttl)).await?);
        for broken in 0..2 {
            let guard = locks.lock(KEY).await?;
            fail(&set, broken);
            let begun = Instant::now();
            while begun.elapsed() < ttl + scaled(Duration::from_secs(1)) {
                ensure!(
                    guard.is_held(),
                    "with {} servers broken the lock was lost: {:?}",
                    broken + 1,
                    guard.loss_reason()
                );
                ensure!(rival.try_lock(KEY).await?.is_none(), "a held lock is refused");
                locks.lock("another").await?.release().await?;
                // why: a pause between rounds
                time::sleep(Duration::from_millis(20)).await;
            }
            guard.verify().await?;
            guard.release().await?;
            // What is free at a majority is taken, though votes of another may still be on their way back.
            soon("the key", rival.lock(KEY)).await?.release().await?;
        }
        Ok(())
    };
    let survived = join_all(faults.map(async |(what, fail)| survive(fail).await.context(what))).await;
    survived.into_iter().collect()
}

/// One server has been down for a while, and now a second one stops responding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_failure_that_cost_the_quorum_is_the_cause() -> Result<()> {
    let set: Set = Set::start(3)?;
    let locks: RedlockLocker = RedlockLocker::connect(set.servers.iter().map(Redis::url), brief()).await?;
    set.servers[0].kill()?;
    locks.lock("another").await?.release().await?;
    set.servers[1].pause()?;
    let error: anyhow::Error = locks.try_lock(KEY).await.err().context("one server is not a quorum")?.into();
    ensure!(format!("{error:#}").contains("no response within"), "{error:#}");
    Ok(())
}

/// A server that failed is skipped for a fifth of the request timeout, and here another fails meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_skipped_server_is_asked_in_need() -> Result<()> {
    let set = Set::start(3)?;
    let options = long().with_request_timeout(Duration::from_secs(600));
    let locks = RedlockLocker::connect(set.servers.iter().map(Redis::url), options).await?;
    set.servers[0].kill()?;
    // With a second server away, the acquire has to hear of both.
    set.servers[1].kill()?;
    ensure!(locks.try_lock("another").await.is_err());
    set.servers[1].restart()?;
    cycle(&locks).await?;
    set.servers[0].restart()?;
    set.servers[2].kill()?;
    ensure!(locks.try_lock(KEY).await?.is_some(), "a majority is there");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_is_no_refusal() -> Result<()> {
    let set = Set::start(5)?;
    let (locks, rival) = (set.locker(patient()).await?, set.locker(patient()).await?);
    let guard = locks.lock(KEY).await?;
    set.has_votes(5).await;
    set.servers[..3].iter().try_for_each(Redis::pause)?;
    for answer in [
        rival.try_lock(KEY).await.map(drop),
        rival.try_lock("another").await.map(drop),
        guard.verify().await,
        set.locker(patient()).await.map(drop),
    ] {
        let error = assert_rejected(answer, ErrorKind::Unavailable, "");
        ensure!(error.is_transient(), "two of five are no majority, for now: {error:?}");
    }
    ensure!(guard.is_held(), "an outage is no loss before the deadline: {:?}", guard.loss_reason());
    set.servers[..3].iter().try_for_each(Redis::resume)?;
    eventually("the majority to be back", HANG_TIMEOUT.get(), || guard.verify()).await;
    guard.release().await?;
    set.has_votes(0).await;
    Ok(())
}

/// Neither is waited for: one that is silent, and one that is late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_servers_slow_nobody() -> Result<()> {
    const ROUNDS: u32 = 20;
    let (set, limit) = (Set::start(5)?, scaled(Duration::from_secs(60)));
    let options = || Options::default().with_ttl(10 * limit).with_request_timeout(limit);
    set.locker(options()).await?;
    set.servers[0].pause()?;
    set.delay(1..2, ToServer, Delay(limit / 20));
    let start = Instant::now();
    let locks = set.locker(options()).await?;
    for _ in 0..ROUNDS {
        cycle(&locks).await?;
    }
    let took = start.elapsed();
    // Waiting for the slow one even in half of the rounds would take so long.
    ensure!(took < limit / 2, "{TIMED_OUT} {ROUNDS} rounds took {took:?}");
    set.servers[0].resume()?;
    set.delay(1..2, ToServer, Pass);
    set.has_votes(0).await;
    Ok(())
}

/// Of a runtime with one thread, which the holder keeps to itself.
#[tokio::test]
async fn a_holder_that_computes_has_all_votes() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(brief()).await?;
    set.delay(0..1, ToServer, Delay(Duration::from_millis(50)));
    let guard = locks.lock(KEY).await?;
    // The thread does nothing else meanwhile.
    test_cluster::eventually("all votes", HANG_TIMEOUT.get(), || {
        ensure!(set.votes()? == 3);
        Ok(())
    })?;
    // why: longer than the lease
    thread::sleep(scaled(Duration::from_secs(3)));
    ensure!(guard.is_held(), "nobody renewed it: {:?}", guard.loss_reason());
    drop(guard);
    set.has_votes(0).await;
    Ok(())
}

/// What ends a hold goes over the connections too that fell silent since it began, and frees the key over any of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silence_ends_no_hold() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(patient()).await?;
    for round in 0..10 {
        let guard = locks.lock(KEY).await?;
        set.servers.iter().try_for_each(Redis::pause)?;
        ensure!(locks.try_lock("another").await.is_err(), "nobody answers");
        set.servers.iter().try_for_each(Redis::resume)?;
        guard.release().await.with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

const LOCKS: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_is_warned_of_once() -> Result<()> {
    log::capture();
    let set = Set::start(3)?;
    let locks = set.locker(brief().with_prefix("outage")).await?;
    let guards = hold_many(&locks, LOCKS).await?;
    let before = set.requests().iter().sum::<u64>();
    // Each is renewed about four times, at three servers.
    assert_held_for(&guards, scaled(Duration::from_secs(2))).await;
    let requests = set.requests().iter().sum::<u64>() - before;
    ensure!((1..=LOCKS as u64 * 6).contains(&requests), "{requests} requests renewed {LOCKS} leases");
    set.proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    set.proxies.iter().for_each(Proxy::reset_all);
    join_all(guards.iter().map(|guard| soon("the loss", guard.lost()))).await;
    let warned = set.proxies.iter().flat_map(|proxy| log::warnings_containing(&proxy.address().to_string()));
    let warned: Vec<_> = warned.filter(|line| !line.contains("was lost")).collect();
    ensure!(warned.len() < 20, "{} warnings, such as {}", warned.len(), warned[0]);
    Ok(())
}

/// Two servers say no of one lock, and one is silent: it has no majority, and the others have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_majority_costs_no_other() -> Result<()> {
    let set = Set::start(5)?;
    let locks = set.locker(brief()).await?;
    let guards = hold_many(&locks, LOCKS).await?;
    let (doubtful, others) = guards.split_first().expect("it holds some");
    set.servers[0].pause()?;
    let name = locks.name_in_redis(doubtful.key().as_str())?;
    set.servers[1..3].iter().try_for_each(|redis| redis.command(&["DEL", &name]).map(drop))?;
    soon("the loss", doubtful.lost()).await;
    assert_held_for(others, scaled(Duration::from_secs(4))).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_as_they_come_may_restart() -> Result<()> {
    let set = Set::of(&[Persistence::ServerDefault; 3])?;
    let turns = take_turns(&set, 6).await?;
    set.servers[0].restart()?;
    turns.await?;
    set.has_votes(0).await;
    Ok(())
}
