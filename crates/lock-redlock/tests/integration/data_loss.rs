//! Fencing tokens despite wrong clocks, and servers that lose their data or roll back to older data.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use test_cluster::{Front, Scaled, timing::TIMED_OUT};

use crate::common::*;

pub(crate) fn tomorrow() -> Result<u64> {
    let day = Duration::from_secs(24 * 60 * 60);
    Ok(u64::try_from((SystemTime::now().duration_since(UNIX_EPOCH)? + day).as_micros())?)
}

pub(crate) fn set_counter(redis: &Redis, token: u64) -> Result<()> {
    redis.command(&["HSET", METADATA, FENCE, &token.to_string()]).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_increase_when_counters_are_ahead_of_the_clock() -> Result<()> {
    let cluster = Cluster::start(5)?;
    let locks = cluster.locker(short_timeouts()).await?;
    let other = cluster.locker(short_timeouts()).await?;
    let ahead = tomorrow()?;
    for (redis, offset) in cluster.servers.iter().zip([0, 10, 20, 30, 40]) {
        set_counter(redis, ahead + offset)?;
    }
    let tokens = [ahead + 20, cycle(&locks).await?, cycle(&other).await?, cycle(&locks).await?];
    ensure!(
        tokens.is_sorted_by(|earlier, later| earlier < later),
        "a majority has seen the first of {tokens:?}"
    );
    cluster.servers.iter().try_for_each(|redis| set_counter(redis, (1 << 53) - 1))?;
    // No larger token can be compared exactly.
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::UnsafeConfig, "cannot issue a fencing token");
    Ok(())
}

/// The server may have free memory again when the delayed request arrives.
#[test]
fn delayed_votes_are_rejected_even_when_out_of_memory() -> Result<()> {
    let redis = Redis::start()?;
    redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    let script = include_str!("../../scripts/reject_delayed.lua");
    redis.command(&["EVAL", script, "3", NAME, QUEUE, METADATA, "", "", FENCE, "7"])?;
    assert_eq!(redis.command(&["HGET", METADATA, FENCE])?.text(), "7");
    Ok(())
}

/// A holder gets a missing vote despite its older token, but only with the server's current counter. Otherwise, a
/// request that arrives after the release would block this server for a TTL.
#[test]
fn delayed_request_of_a_former_holder_is_rejected() -> Result<()> {
    let redis = Redis::start()?;
    let includes = [("queue.lua", include_str!("../../scripts/queue.lua"))];
    let acquire = lock_redis_common::expand_includes(include_str!("../../scripts/acquire.lua"), &includes);
    let reject_delayed = include_str!("../../scripts/reject_delayed.lua");
    let owner = "a".repeat(32);
    let vote = |counter: &str| {
        redis.command(&["EVAL", &acquire, "3", NAME, METADATA, QUEUE, &owner, "60000", counter, FENCE, "7"])
    };
    redis.command(&["HSET", METADATA, "floor", "0", FENCE, "9"])?;
    assert_eq!(vote("9")?.text(), "7");
    redis.command(&["DEL", NAME])?;
    assert_eq!(vote("9")?.texts(), ["stale", "10", ""], "a duplicate of the granted request");
    redis.command(&["EVAL", reject_delayed, "3", NAME, QUEUE, METADATA, "", "", FENCE, "7"])?;
    assert_eq!(vote("10")?.texts(), ["stale", "11", ""], "a request that its cleanup has overtaken");
    Ok(())
}

/// Version f3d1101 stored its token counters in a hash with a different name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_continue_from_format_v0() -> Result<()> {
    const METADATA: &str = "redlock#memory";
    let cluster = Cluster::start(3)?;
    let ahead = 5_000_000_000_000_000_u64;
    let fields = ["floor", "7", "ttl", "30000", "run", "x", "redlock:{df}#fence", &ahead.to_string()];
    cluster.command_all(&[&["HSET", METADATA], &fields[..]].concat())?;
    let result = cluster.locker(Options::default()).await;
    let error = assert_rejected(result, ErrorKind::UnsafeConfig, "wait 30000 ms");
    ensure!(error.to_string().contains(METADATA), "{error}");
    cluster.wait_for_int(&["HLEN", METADATA], 4).await;
    cluster.command_all(&["HDEL", METADATA, "ttl"])?;
    // Several clients start concurrently.
    let lockers = try_join_all((0..8).map(|_| cluster.locker(Options::default()))).await;
    ensure!(cycle(&lockers.context("connecting after the old clients have stopped")?[0]).await? > ahead);
    Ok(())
}

/// While a server is loading its append-only file, it reports that it has none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_keeps_its_vote_while_loading_its_aof() -> Result<()> {
    let cluster = Cluster::start(3)?;
    cycle(&cluster.locker(short_timeouts()).await?).await?;
    let server = &cluster.servers[0];
    for _ in 0..30 {
        server.command(&["EVAL", "for _ = 1, 10000 do redis.call('INCR', 'much') end", "0"])?;
    }
    let has_restarted = Arc::new(AtomicBool::new(false));
    let client = || {
        let urls = cluster.urls();
        let has_restarted = Arc::clone(&has_restarted);
        tokio::spawn(async move {
            while !has_restarted.load(Ordering::Relaxed) {
                // Connecting can time out on a busy machine.
                let connected = RedlockLocker::connect(urls.clone(), short_timeouts()).await;
                connected
                    .map(drop)
                    .or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })?;
            }
            anyhow::Ok(())
        })
    };
    let clients: Vec<_> = iter::repeat_with(client).take(16).collect();
    server.kill()?;
    let saw_loading = thread::scope(|scope| {
        let restarted = scope.spawn(|| server.restart());
        let mut saw_loading = false;
        while !restarted.is_finished() {
            let response = server.command(&["INFO", "persistence"]).map(|response| response.text());
            saw_loading |= response.is_ok_and(|response| response.contains("\nloading:1"));
        }
        restarted.join().expect("no panic").map(|()| saw_loading)
    })?;
    ensure!(saw_loading, "the server loaded its AOF too quickly to observe");
    has_restarted.store(true, Ordering::Relaxed);
    try_join_all(clients).await?.into_iter().collect::<Result<()>>()?;
    ensure!(can_vote(server, METADATA)?, "the server lost its vote");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_requires_all_servers() -> Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.servers[2].kill()?;
    assert_rejected(cluster.locker(short_timeouts()).await, ErrorKind::Unavailable, "2 of 3 servers are new");
    cluster.servers[2].restart()?;
    // Many clients can initialize a new cluster concurrently.
    for cluster in [cluster, Cluster::start(3)?, Cluster::start(3)?, Cluster::start(3)?] {
        let urls = cluster.urls();
        let connect = || tokio::spawn(RedlockLocker::connect(urls.clone(), short_timeouts()));
        let clients: Vec<_> = iter::repeat_with(connect).take(16).collect();
        for client in clients {
            cycle(&client.await?.context("connecting while other clients initialize the cluster")?).await?;
        }
    }
    Ok(())
}

/// The server that comes back with older data. Without an AOF, it only persists the snapshots that a test saves.
const REPLACED: usize = 2;

const TTL: Scaled = Scaled::from_secs(6);

/// Options with which a holder is slow to detect that a server has lost its vote.
fn seldom_renewed() -> Options {
    Options::default()
        .with_ttl(TTL.get())
        .with_renew_every(TTL.get() * 3 / 5)
        .with_request_timeout(TTL.get() / 6)
}

/// Options for a contender that only the metadata can stop. The recovery pause would hide a failure of that check.
fn without_pause() -> Options {
    seldom_renewed().with_recovery_pause(false)
}

/// Returns a cluster and two lockers that have already used it.
async fn used_cluster(persistence: [Persistence; 3]) -> Result<(Cluster, RedlockLocker, RedlockLocker)> {
    let cluster = Cluster::with_persistence(&persistence)?;
    let holder = cluster.locker(seldom_renewed()).await?;
    let contender = cluster.locker(without_pause()).await?;
    cycle(&holder).await?;
    cycle(&contender).await?;
    cluster.wait_for_votes(0).await;
    Ok((cluster, holder, contender))
}

/// Fails if the contender gets the key while the holder still considers it held. The key may stay locked for longer.
async fn assert_never_held_twice(guard: &LockGuard, contender: &RedlockLocker) -> Result<()> {
    let mut attempts = 0;
    let start = Instant::now();
    while guard.is_held() && start.elapsed() < 2 * TTL.get() {
        let next = contender.try_lock(KEY).await.optional();
        ensure!(
            !(matches!(next, Ok(Some(_))) && guard.is_held()),
            "two clients hold the key after {attempts} attempts"
        );
        attempts += 1;
        // why: a pause between rounds, which the lease bounds
        time::sleep(Duration::from_millis(10)).await;
    }
    ensure!(attempts > 2, "{TIMED_OUT} the contender made only {attempts} attempts before the lock was lost");
    Ok(())
}

/// The holder has the votes of server 0 and of the server that is then replaced. If the replacement could vote, it
/// would form a majority for the contender together with server 1, which was unreachable during the acquire.
async fn assert_replacement_is_safe(
    cluster: &Cluster,
    holder: &RedlockLocker,
    contender: &RedlockLocker,
    replace: impl FnOnce(&Redis) -> Result<()>,
) -> Result<()> {
    cluster.proxies[1].reject_connections(true);
    cluster.proxies[1].reset_all();
    let guard = holder.lock(KEY).await?;
    cluster.proxies[1].reject_connections(false);
    replace(&cluster.servers[REPLACED])?;
    assert_never_held_twice(&guard, contender).await
}

/// The snapshot contains either valid metadata and a vote for a lock that has since been released, or the ID of an
/// earlier loss, or the initial data of a new AOF that is missing the earlier votes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_restored_from_a_snapshot_cannot_vote() -> Result<()> {
    for content in ["votes", "a loss ID", "the start of an AOF"] {
        let (cluster, holder, contender) =
            used_cluster([Persistence::Aof, Persistence::Aof, Persistence::None]).await?;
        let server = &cluster.servers[REPLACED];
        match content {
            "votes" => {
                let guard = holder.lock(KEY).await?;
                cluster.wait_for_votes(3).await;
                server.command(&["SAVE"])?;
                guard.release().await?;
                cluster.wait_for_votes(0).await;
            }
            "a loss ID" => {
                server.restart_without_data()?;
                // Both lockers detect the loss, so that their wait is already over when the snapshot is loaded.
                for locks in [&holder, &contender] {
                    locks.lock("another").await?.release().await?;
                }
                server.command(&["SAVE"])?;
                wait_for_recovery(server, METADATA, &contender).await;
            }
            _ => drop(server.command(&["SAVE"])?),
        }
        let restart = |redis: &Redis| {
            cluster.proxies[REPLACED].reject_connections(true);
            redis.restart()?;
            if content == "the start of an AOF" {
                redis.command(&["CONFIG", "SET", "appendonly", "yes"])?;
            }
            cluster.proxies[REPLACED].reject_connections(false);
            Ok(())
        };
        assert_replacement_is_safe(&cluster, &holder, &contender, restart)
            .await
            .with_context(|| content.to_owned())?;
        wait_for_recovery(server, METADATA, &contender).await;
        soon("the key", contender.lock(KEY)).await?.release().await?;
    }
    Ok(())
}

/// With `appendfsync everysec`, the file can lack a vote. The server keeps its metadata, so only its pause helps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_lost_the_tail_of_its_aof_does_not_vote_twice() -> Result<()> {
    let (cluster, holder, _) = used_cluster([Persistence::Aof; 3]).await?;
    let contender = cluster.locker(seldom_renewed()).await?;
    let lose_vote = |redis: &Redis| redis.command(&["DEL", NAME]).and_then(|_| redis.restart());
    assert_replacement_is_safe(&cluster, &holder, &contender, lose_vote).await?;
    ensure!(can_vote(&cluster.servers[REPLACED], METADATA)?, "the server lost its metadata");
    Ok(())
}

/// The holder is partitioned, so only its lease ends its lock. The contender has a shorter TTL, unless no server
/// remembers the holder's. It has either been connected all along, or connects after the restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locking_resumes_after_a_majority_has_restarted() -> Result<()> {
    let resumes = async |restarted: usize, has_snapshot: bool, stays_connected: bool| {
        let cluster = Cluster::with_persistence(&[Persistence::None; 3])?;
        let is_total_loss = restarted == 3 && !has_snapshot;
        let options = if is_total_loss { seldom_renewed() } else { short_ttl() };
        let connect = || RedlockLocker::connect(cluster.servers.iter().map(Redis::url), options.clone());
        let connected = connect().await?;
        let holder = cluster.locker(seldom_renewed()).await?;
        let earlier = holder.lock(KEY).await?;
        cluster.wait_for_votes(3).await;
        earlier.release().await?;
        cluster.wait_for_votes(0).await;
        if restarted < 3 {
            // Only the survivor can then order the tokens.
            cluster.servers.iter().try_for_each(|redis| set_counter(redis, 5_000_000_000_000_000))?;
        }
        if has_snapshot {
            cluster.command_all(&["SAVE"])?;
        }
        let guard = holder.lock(KEY).await?;
        cluster.wait_for_votes(3).await;
        cluster.set_behaviour(0..3, ToServer, Swallow);
        cluster.servers[..restarted].iter().try_for_each(Redis::restart)?;
        let contender = if stays_connected { connected } else { connect().await? };
        ensure!(guard.is_held(), "{TIMED_OUT} the lease expired during the restarts");
        let next = soon("the key", contender.lock(KEY)).await?;
        ensure!(!guard.is_held(), "two clients hold the key");
        ensure!(next.fencing_token() > guard.fencing_token());
        Ok(())
    };
    for case in [(3, false, false), (3, true, true), (2, false, false), (2, false, true), (2, true, false)] {
        resumes(case.0, case.1, case.2).await.with_context(|| format!("{case:?}"))?;
    }
    Ok(())
}

/// Returns a cluster, and a replica of one of its servers that no longer receives updates.
async fn with_replica() -> Result<(Cluster, Redis, RedlockLocker, RedlockLocker)> {
    let (cluster, holder, contender) = used_cluster([Persistence::Aof; 3]).await?;
    let replica = disconnected_replica(&cluster)?;
    Ok((cluster, replica, holder, contender))
}

fn disconnected_replica(cluster: &Cluster) -> Result<Redis> {
    let link = Proxy::start(cluster.servers[REPLACED].address())?;
    let replica = Redis::builder().persistence(Persistence::Aof).replica_of(link.port()).start()?;
    ensure!(can_vote(&replica, METADATA)?, "the replica is missing the metadata");
    link.set(ToClient, Swallow);
    replica.command(&["CONFIG", "SET", "repl-timeout", "3600"])?;
    link.reject_connections(true);
    Ok(replica)
}

/// After a flush, the metadata is recreated over an open connection, without a handshake.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_rollback_is_detected_after_a_flush() -> Result<()> {
    let (cluster, holder, contender) = used_cluster([Persistence::Aof; 3]).await?;
    // The first recovery opens the connection of the background thread.
    for _ in 0..2 {
        cluster.servers[REPLACED].command(&["FLUSHALL"])?;
        wait_for_recovery(&cluster.servers[REPLACED], METADATA, &contender).await;
    }
    let replica = disconnected_replica(&cluster)?;
    replica.promote()?;
    assert_replacement_is_safe(&cluster, &holder, &contender, |redis| redis.copy_data_from(&replica)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_replica_cannot_vote() -> Result<()> {
    let (cluster, replica, holder, contender) = with_replica().await?;
    let fail_over = |redis: &Redis| {
        redis.kill()?;
        replica.promote()?;
        cluster.proxies[REPLACED].retarget(replica.address());
        cluster.proxies[REPLACED].reset_all();
        Ok(())
    };
    assert_replacement_is_safe(&cluster, &holder, &contender, fail_over).await?;
    wait_for_recovery(&replica, METADATA, &contender).await;
    Ok(())
}

/// Some services fail over to a replica while their clients' connections stay open. A server can also replicate an
/// outdated copy itself, and keep its run ID, scripts and connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn rollback_is_detected_on_an_open_connection() -> Result<()> {
    for is_behind_a_front in [true, false] {
        let (cluster, replica, ..) = with_replica().await?;
        let front = Front::start(cluster.servers[REPLACED].address())?;
        if is_behind_a_front {
            cluster.proxies[REPLACED].retarget(front.address());
        }
        let holder = cluster.locker(seldom_renewed()).await?;
        let contender = cluster.locker(without_pause()).await?;
        cycle(&contender).await?;
        let fail_over = |redis: &Redis| {
            replica.promote()?;
            if is_behind_a_front {
                front.switch(replica.address());
                Ok(())
            } else {
                redis.copy_data_from(&replica)
            }
        };
        assert_replacement_is_safe(&cluster, &holder, &contender, fail_over).await?;
    }
    Ok(())
}
