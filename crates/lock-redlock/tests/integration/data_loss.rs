//! Tokens without trust in clocks, and servers that forgot what they voted for, or have something older.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use test_cluster::{Front, Scaled, scaled, timing::TIMED_OUT};

use crate::common::*;

pub(crate) fn tomorrow() -> Result<u64> {
    let day = Duration::from_secs(24 * 60 * 60);
    Ok(u64::try_from((SystemTime::now().duration_since(UNIX_EPOCH)? + day).as_micros())?)
}

pub(crate) fn set_counter(redis: &Redis, token: u64) -> Result<()> {
    redis.command(&["HSET", MEMORY, FENCE, &token.to_string()]).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_grow_past_clocks_ahead() -> Result<()> {
    let set = Set::start(5)?;
    let (locks, other) = (set.locker(patient()).await?, set.locker(patient()).await?);
    let ahead = tomorrow()?;
    for (redis, beyond) in set.servers.iter().zip([0, 10, 20, 30, 40]) {
        set_counter(redis, ahead + beyond)?;
    }
    let tokens = [ahead + 20, cycle(&locks).await?, cycle(&other).await?, cycle(&locks).await?];
    ensure!(
        tokens.is_sorted_by(|earlier, later| earlier < later),
        "a majority has seen the first of {tokens:?}"
    );
    set.servers.iter().try_for_each(|redis| set_counter(redis, (1 << 53) - 1))?;
    // No larger token can be compared exactly.
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::UnsafeConfig, "cannot issue a fencing token");
    Ok(())
}

/// The memory may have room again when the late request comes.
#[test]
fn a_full_memory_refuses_late_votes() -> Result<()> {
    let redis = Redis::start()?;
    redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    let script = include_str!("../../scripts/reject_delayed.lua");
    redis.command(&["EVAL", script, "3", NAME, QUEUE, MEMORY, "", "", FENCE, "7"])?;
    assert_eq!(redis.command(&["HGET", MEMORY, FENCE])?.text(), "7");
    Ok(())
}

/// The counters of f3d1101, in a hash under another name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_of_f3d1101_go_on() -> Result<()> {
    const MEMORY: &str = "redlock#memory";
    let (set, ahead) = (Set::start(3)?, 5_000_000_000_000_000_u64);
    let fields = ["floor", "7", "ttl", "30000", "run", "x", "redlock:{df}#fence", &ahead.to_string()];
    set.ask(&[&["HSET", MEMORY], &fields[..]].concat())?;
    let refused = set.locker(Options::default()).await;
    let error = assert_rejected(refused, ErrorKind::UnsafeConfig, "wait 30000 ms");
    ensure!(error.to_string().contains(MEMORY), "{error}");
    set.number(&["HLEN", MEMORY], 4).await;
    set.ask(&["HDEL", MEMORY, "ttl"])?;
    // Programs are started together.
    let lockers = try_join_all((0..8).map(|_| set.locker(Options::default()))).await;
    ensure!(cycle(&lockers.context("nobody is left of then")?[0]).await? > ahead);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_trusted_over_a_restart() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(patient()).await?;
    let before = cycle(&locks).await?;
    set.servers.iter().try_for_each(Redis::restart)?;
    ensure!(cycle(&locks).await? > before);
    ensure!(
        set.servers.iter().map(|redis| remembers(redis, MEMORY)).collect::<Result<Vec<_>>>()? == [true; 3]
    );
    Ok(())
}

/// Until a server has read its log it says that it has none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_loads_keeps_its_vote() -> Result<()> {
    let set = Set::start(3)?;
    cycle(&set.locker(patient()).await?).await?;
    let server = &set.servers[0];
    for _ in 0..30 {
        server.command(&["EVAL", "for _ = 1, 10000 do redis.call('INCR', 'much') end", "0"])?;
    }
    let is_back = Arc::new(AtomicBool::new(false));
    let client = || {
        let (urls, is_back) = (set.urls(), Arc::clone(&is_back));
        tokio::spawn(async move {
            while !is_back.load(Ordering::Relaxed) {
                // A busy machine may be late.
                let connected = RedlockLocker::connect(urls.clone(), patient()).await;
                connected
                    .map(drop)
                    .or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })?;
            }
            anyhow::Ok(())
        })
    };
    let clients: Vec<_> = iter::repeat_with(client).take(16).collect();
    server.kill()?;
    let was_met = thread::scope(|scope| {
        let restarted = scope.spawn(|| server.restart());
        let mut was_met = false;
        while !restarted.is_finished() {
            let told = server.command(&["INFO", "persistence"]).map(|told| told.text());
            was_met |= told.is_ok_and(|told| told.contains("\nloading:1"));
        }
        restarted.join().expect("no panic").map(|()| was_met)
    })?;
    ensure!(was_met, "it read its log before anybody could ask");
    is_back.store(true, Ordering::Relaxed);
    try_join_all(clients).await?.into_iter().collect::<Result<()>>()?;
    ensure!(remembers(server, MEMORY)?, "it lost its vote");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn people_settle_what_a_majority_forgot() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(patient()).await?;
    cycle(&locks).await?;
    set.servers[..2].iter().try_for_each(Redis::restart_without_data)?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "");
    assert_rejected(set.locker(patient()).await, ErrorKind::UnsafeConfig, MEMORY);
    set.ask(&["DEL", MEMORY])?;
    cycle(&set.locker(patient()).await?).await.map(drop)
}

/// Those who were down at the first hold remember that nobody ever held anything; those who granted it remember
/// nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_that_forgot_is_not_new() -> Result<()> {
    let set = Set::start(5)?;
    let (locks, rival) = (set.locker(patient()).await?, set.locker(patient()).await?);
    set.servers[3..].iter().try_for_each(Redis::kill)?;
    let guard = locks.lock(KEY).await?;
    set.servers[3..].iter().try_for_each(Redis::restart)?;
    set.servers[..3].iter().try_for_each(Redis::restart_without_data)?;
    assert_rejected(set.locker(patient()).await, ErrorKind::UnsafeConfig, "have lost their data");
    for _ in 0..5 {
        let refused = rival.try_lock(KEY).await;
        ensure!(!matches!(refused, Ok(Some(_))), "{refused:?}");
    }
    ensure!(guard.is_held(), "the first holder still believes in its lease: {:?}", guard.loss_reason());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_set_must_be_complete() -> Result<()> {
    let set = Set::start(3)?;
    set.servers[2].kill()?;
    assert_rejected(set.locker(patient()).await, ErrorKind::Unavailable, "2 of 3 servers are new");
    set.servers[2].restart()?;
    // Many may meet it at once.
    for set in [set, Set::start(3)?, Set::start(3)?, Set::start(3)?] {
        let urls = set.urls();
        let connect = || tokio::spawn(RedlockLocker::connect(urls.clone(), patient()));
        let clients: Vec<_> = iter::repeat_with(connect).take(16).collect();
        for client in clients {
            cycle(&client.await?.context("a set that others set up")?).await?;
        }
    }
    Ok(())
}

/// The server that comes back with something older. It keeps nothing but the snapshots that it is told to save.
const REPLACED: usize = 2;

const TTL: Scaled = Scaled::from_secs(6);

/// A holder learns late that a server forgot its vote.
fn seldom_renewed() -> Options {
    Options::default()
        .with_ttl(TTL.get())
        .with_renew_every(TTL.get() * 3 / 5)
        .with_request_timeout(TTL.get() / 6)
}

/// A set, and two lockers that have used it.
async fn scene(persistence: [Persistence; 3]) -> Result<(Set, RedlockLocker, RedlockLocker)> {
    let set = Set::of(&persistence)?;
    let (holder, rival) = (set.locker(seldom_renewed()).await?, set.locker(seldom_renewed()).await?);
    cycle(&holder).await?;
    cycle(&rival).await?;
    set.has_votes(0).await;
    Ok((set, holder, rival))
}

/// Fails if the rival gets the key while the holder believes in it. Others may keep the key for longer.
async fn never_held_twice(guard: &LockGuard, rival: &RedlockLocker) -> Result<()> {
    let (mut tries, start) = (0, Instant::now());
    while guard.is_held() && start.elapsed() < 2 * TTL.get() {
        let next = rival.try_lock(KEY).await;
        ensure!(!(matches!(next, Ok(Some(_))) && guard.is_held()), "two hold the key, after {tries} tries");
        tries += 1;
        // why: a pause between rounds, which the lease bounds
        time::sleep(Duration::from_millis(10)).await;
    }
    ensure!(tries > 2, "{TIMED_OUT} the rival made only {tries} attempts before the lock was lost");
    Ok(())
}

/// A holder has the votes of the first server and of the one that is then replaced. What comes in its place and the
/// second, which was down at the vote, would be a majority for a rival.
async fn replaced(
    set: &Set,
    holder: &RedlockLocker,
    rival: &RedlockLocker,
    replace: impl FnOnce(&Redis) -> Result<()>,
) -> Result<()> {
    set.servers[1].kill()?;
    let guard = holder.lock(KEY).await?;
    set.servers[1].restart()?;
    replace(&set.servers[REPLACED])?;
    never_held_twice(&guard, rival).await
}

/// Whatever the snapshot holds: what the server remembered, with a vote for a hold that has ended since; the mark of an
/// earlier loss; or what a log begins with that says nothing of the votes before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_gives_no_vote() -> Result<()> {
    for content in ["votes", "the mark of a loss", "the begin of a log"] {
        let (set, holder, rival) = scene([Persistence::Aof, Persistence::Aof, Persistence::None]).await?;
        let server = &set.servers[REPLACED];
        match content {
            "votes" => {
                let guard = holder.lock(KEY).await?;
                set.has_votes(3).await;
                server.command(&["SAVE"])?;
                guard.release().await?;
                set.has_votes(0).await;
            }
            "the mark of a loss" => {
                server.restart_without_data()?;
                // Both notice it, so that the time that they wait for is over when the snapshot is loaded.
                for locks in [&holder, &rival] {
                    locks.lock("another").await?.release().await?;
                }
                server.command(&["SAVE"])?;
                has_vote(server, MEMORY, &rival).await;
            }
            _ => drop(server.command(&["SAVE"])?),
        }
        let restart = |redis: &Redis| {
            set.proxies[REPLACED].reject_connections(true);
            redis.restart()?;
            if content == "the begin of a log" {
                redis.command(&["CONFIG", "SET", "appendonly", "yes"])?;
            }
            set.proxies[REPLACED].reject_connections(false);
            Ok(())
        };
        replaced(&set, &holder, &rival, restart).await.with_context(|| content.to_owned())?;
        has_vote(server, MEMORY, &rival).await;
        soon("the key", rival.lock(KEY)).await?.release().await?;
    }
    Ok(())
}

/// Nobody has a vote then, but a set that has been used is no new one: its holders may believe in their leases still.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_of_snapshots_waits_for_leases() -> Result<()> {
    for noticed_one_by_one in [false, true] {
        let (set, holder, rival) = scene([Persistence::None; 3]).await?;
        set.ask(&["SAVE"])?;
        let guard = holder.lock(KEY).await?;
        set.servers.iter().try_for_each(Redis::restart)?;
        if noticed_one_by_one {
            set.servers[1..].iter().try_for_each(Redis::pause)?;
            ensure!(rival.try_lock("another").await.is_err(), "nobody has a vote");
            // why: the time between the losses is what matters
            time::sleep(scaled(Duration::from_secs(1))).await;
            set.servers[1..].iter().try_for_each(Redis::resume)?;
        } else {
            assert_rejected(
                set.locker(seldom_renewed()).await,
                ErrorKind::UnsafeConfig,
                "have lost their data",
            );
            never_held_twice(&guard, &rival).await?;
        }
        let token = guard.fencing_token().get();
        drop(guard);
        ensure!(
            eventually("a lock", HANG_TIMEOUT.get(), || cycle(&rival)).await > token,
            "the clock still orders tokens"
        );
    }
    Ok(())
}

/// A set, and a replica of one of its servers that gets nothing any more.
async fn with_replica() -> Result<(Set, Redis, RedlockLocker, RedlockLocker)> {
    let (set, holder, rival) = scene([Persistence::Aof; 3]).await?;
    let replica = disconnected_replica(&set)?;
    Ok((set, replica, holder, rival))
}

fn disconnected_replica(set: &Set) -> Result<Redis> {
    let link = Proxy::start(set.servers[REPLACED].address())?;
    let replica = Redis::builder().persistence(Persistence::Aof).replica_of(link.port()).start()?;
    ensure!(remembers(&replica, MEMORY)?, "it has what the server remembers");
    link.set(ToClient, Swallow);
    replica.command(&["CONFIG", "SET", "repl-timeout", "3600"])?;
    link.reject_connections(true);
    Ok(replica)
}

/// After a flush, the metadata is recreated over an open connection, without a handshake.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_rollback_is_detected_after_a_flush() -> Result<()> {
    let (set, holder, rival) = scene([Persistence::Aof; 3]).await?;
    // The first recovery opens the connection of the background thread.
    for _ in 0..2 {
        set.servers[REPLACED].command(&["FLUSHALL"])?;
        has_vote(&set.servers[REPLACED], MEMORY, &rival).await;
    }
    let replica = disconnected_replica(&set)?;
    replica.command(&["REPLICAOF", "NO", "ONE"])?;
    replaced(&set, &holder, &rival, |redis| redis.copy_data_from(&replica)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_takes_over_has_no_vote() -> Result<()> {
    let (set, replica, holder, rival) = with_replica().await?;
    let take_over = |redis: &Redis| {
        redis.kill()?;
        replica.command(&["REPLICAOF", "NO", "ONE"])?;
        set.proxies[REPLACED].retarget(replica.address());
        set.proxies[REPLACED].reset_all();
        Ok(())
    };
    replaced(&set, &holder, &rival, take_over).await?;
    has_vote(&replica, MEMORY, &rival).await;
    Ok(())
}

/// As services do that switch to a replica behind the connections of their clients. Or the server itself takes the data
/// of the older copy, and keeps its run, its scripts and its connections meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn standing_connections_give_no_vote() -> Result<()> {
    for is_behind_a_front in [true, false] {
        let (set, replica, ..) = with_replica().await?;
        let front = Front::start(set.servers[REPLACED].address())?;
        if is_behind_a_front {
            set.proxies[REPLACED].retarget(front.address());
        }
        let (holder, rival) = (set.locker(seldom_renewed()).await?, set.locker(seldom_renewed()).await?);
        cycle(&rival).await?;
        let take_over = |redis: &Redis| {
            replica.command(&["REPLICAOF", "NO", "ONE"])?;
            if is_behind_a_front {
                front.switch(replica.address());
                Ok(())
            } else {
                redis.copy_data_from(&replica)
            }
        };
        replaced(&set, &holder, &rival, take_over).await?;
    }
    Ok(())
}
