//! One Redis that forgets, fails over, loads its log, has no room or takes rights away.

use std::time::Instant;

use test_cluster::{Front, scaled};
use tokio::{runtime::Handle, task::block_in_place};

use crate::common::*;

/// A primary and its replica.
fn pair() -> Result<(Redis, Redis)> {
    let primary = Redis::start()?;
    let replica = Redis::builder().replica_of(primary.port()).start()?;
    Ok((primary, replica))
}

/// Waits until the replica has the same values.
async fn replicated(primary: &Redis, replica: &Redis, names: &[&str]) {
    for name in names {
        becomes(name, true, || {
            let [there, here] = [primary, replica].map(|redis| redis.command(&["DUMP", name]));
            Ok(there?.text() == here?.text())
        })
        .await;
    }
}

/// As one does that was started together with the program.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_loads_is_waited_for() -> Result<()> {
    // It takes a second to read, whatever the machine: 200 µs for each command.
    let redis = Redis::builder().persistence(Persistence::Aof).config("key-load-delay", "200").start()?;
    redis.command(&["EVAL", "for _ = 1, 5000 do redis.call('INCR', 'much') end", "0"])?;
    redis.kill()?;
    std::thread::scope(|scope| {
        let restarted = scope.spawn(|| redis.restart());
        eventually("the server to read its log", HANG_TIMEOUT.get(), || {
            let told = redis.command(&["INFO", "persistence"])?.text();
            ensure!(told.contains("\nloading:1"), "{told}");
            Ok(())
        })?;
        // It waits for half of that, in which a busy machine reads the log too.
        let connecting = connect(redis.address(), long().with_request_timeout(HANG_TIMEOUT.get()));
        let connected = block_in_place(|| Handle::current().block_on(connecting));
        restarted.join().expect("no panic")?;
        connected.map(drop).context("it is ready soon")
    })
}

#[tokio::test]
async fn a_former_primary_says_nothing() -> Result<()> {
    let (old, new) = pair()?;
    let (locks, others) = (connect(old.address(), long()).await?, connect(old.address(), long()).await?);
    let guard = locks.lock(KEY).await?;
    replicated(&old, &new, &[NAME]).await;
    new.command(&["REPLICAOF", "NO", "ONE"])?;
    old.command(&["REPLICAOF", "127.0.0.1", &new.port().to_string()])?;
    for answer in [
        guard.verify().await,
        others.lock(KEY).await.map(drop),
        locks.try_lock(KEY).await.map(drop),
        others.last_run(KEY).await.map(drop),
    ] {
        assert_rejected(answer, ErrorKind::Unavailable, "replica");
    }
    Ok(())
}

/// By a new address, or behind connections that stand, as managed services do it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notices_follow_a_failover() -> Result<()> {
    for keeps_connections in [false, true] {
        let (old, new) = pair()?;
        let (front, proxy) = (Front::start(old.address())?, Proxy::start(old.address())?);
        let at = if keeps_connections { front.address() } else { proxy.address() };
        let (holder, others) = (connect(at, long()).await?, connect(at, long()).await?);
        let guard = holder.lock(KEY).await?;
        let waiting = wait(&others, KEY);
        stand(&old, 1).await;
        replicated(&old, &new, &[NAME, QUEUE]).await;
        new.command(&["REPLICAOF", "NO", "ONE"])?;
        if keeps_connections {
            front.switch(new.address());
            old.kill()?;
            guard.verify().await?;
        } else {
            proxy.retarget(new.address());
            // The connections to the old server stay open.
            old.command(&["REPLICAOF", "127.0.0.1", &new.port().to_string()])?;
            assert_rejected(others.try_lock("another").await, ErrorKind::Unavailable, "replica");
            others.try_lock("another").await?.context("it is free")?.release().await?;
        }
        becomes("ears at the new primary", true, || {
            Ok(!new.command(&["PUBSUB", "CHANNELS", "lock:#*"])?.texts().is_empty())
        })
        .await;
        // The first request may find a replica, and the key is given back behind its answer.
        let _ = guard.release().await;
        served(waiting).await.release().await?;
    }
    Ok(())
}

/// A snapshot, or a log of which the last second is missing; and then nothing at all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_grow_past_an_older_counter() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), brief()).await?;
    let token = async || {
        let guard = locks.lock(KEY).await?;
        let token = guard.fencing_token().get();
        guard.release().await?;
        anyhow::Ok(token)
    };
    let (older, newest) = (token().await?, token().await?);
    redis.kill()?;
    redis.restart_without_data()?;
    redis.command(&["SET", FENCE, &older.to_string()])?;
    let next = token().await?;
    // Without a word: the counter alone is gone.
    redis.command(&["FLUSHALL"])?;
    let last = token().await?;
    ensure!(newest < next && next < last, "{newest}, {next}, {last}");
    // A counter ahead of the clock goes on by one, up to its end.
    for ahead in [1 << 52, (1 << 53) - 2] {
        redis.command(&["SET", FENCE, &ahead.to_string()])?;
        ensure!(token().await? == ahead + 1);
    }
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::UnsafeConfig, FENCE);
    Ok(())
}

/// The server tells the time as two numbers, and the second has fewer digits early in a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_are_the_time_in_microseconds() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), brief()).await?;
    let clock = || -> Result<(u64, u64)> {
        let time = redis.command(&["TIME"])?.texts();
        Ok((time[0].parse()?, time[1].parse()?))
    };
    loop {
        let (second, micros) = clock()?;
        let guard = locks.lock(KEY).await?;
        let token = guard.fencing_token().get();
        guard.release().await?;
        let now = clock()?;
        ensure!(token >= second * 1_000_000 + micros, "{token} is smaller than the clock");
        if now.0 == second && now.1 < 100_000 {
            ensure!(token <= now.0 * 1_000_000 + now.1, "{token} is larger than the clock");
            return Ok(());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_without_a_server_is_restrained() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), brief()).await?;
    let _guard = locks.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), brief()).await?, KEY);
    stand(&redis, 1).await;
    redis.kill()?;
    // What is in its place hangs up on everybody, and counts.
    let stand_in = TcpListener::bind(redis.address())?;
    stand_in.set_nonblocking(true)?;
    let (mut callers, begun) = (0, Instant::now());
    while begun.elapsed() < scaled(Duration::from_secs(1)) {
        match stand_in.accept() {
            Ok(_) => callers += 1,
            // why: the waiter's restraint can only be shown by letting time pass
            Err(_) => time::sleep(Duration::from_millis(1)).await,
        }
    }
    // A look each tenth of a lease, each with a few connections; a spin would make thousands.
    ensure!((1..100).contains(&callers), "{callers} connections in a second");
    waiter.abort();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_outlast_full_servers_and_lost_rights() -> Result<()> {
    let redis = Redis::start()?;
    let mut admin = redis.connect(HANG_TIMEOUT.get())?;
    let locks = connect(with_user(&redis, &[])?, brief()).await?;
    let guard = locks.lock(KEY).await?;
    admin.call(&["CONFIG", "SET", "maxclients", "2"])?;
    let refused = SetnxLocker::connect(redis.url(), brief()).await;
    assert_rejected(refused, ErrorKind::Unavailable, "maxclients");
    for _ in 0..2 {
        admin.call(&["SCRIPT", "FLUSH"])?;
        guard.verify().await?;
    }
    admin.call(&["ACL", "SETUSER", "clerk", "-@all"])?;
    soon("the loss", guard.lost()).await;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Auth, "isn't allowed to run");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_memory_still_releases() -> Result<()> {
    let redis = Redis::start()?;
    let (locks, others) = (connect(redis.address(), long()).await?, connect(redis.address(), long()).await?);
    let guard = locks.lock(KEY).await?;
    let waiter = wait(&others, KEY);
    stand(&redis, 1).await;
    redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    assert_rejected(locks.try_lock("orders/43").await, ErrorKind::Unavailable, "out of memory");
    guard.verify().await?;
    guard.release().await?;
    // To hold what was reserved takes no more memory. A further waiter cannot leave its mark, and gives up in its time.
    let guard = served(waiter).await;
    ensure!(locks.try_lock_for(KEY, Duration::from_millis(50)).await?.is_none());
    guard.release().await?;
    gone(&redis, &[NAME, QUEUE]).await;
    redis.command(&["CONFIG", "SET", "maxmemory", "0"])?;
    Ok(locks.lock(KEY).await?.release().await?)
}

/// Redis reports a `PTTL` of 0 for only a millisecond, so the test runs the script with that one reply replaced.
#[test]
fn breaking_a_lock_in_its_last_millisecond_does_not_extend_the_lease() -> Result<()> {
    const LAST_MILLISECOND: &str = "local server = redis
        local redis = {call = function(name, ...) return name == 'PTTL' and 0 or server.call(name, ...) end}";
    let script: String =
        format!("{LAST_MILLISECOND}\n{}", include_str!("../../../lock-redis/scripts/evict.lua"));
    let (redis, holder, nobody): (Redis, String, String) = (Redis::start()?, "a".repeat(32), "0".repeat(32));
    redis.command(&["SET", NAME, &format!("{holder}:1"), "PX", "3600000"])?;
    assert_eq!(redis.command(&["EVAL", &script, "1", NAME, &holder, &nobody])?.as_int(), Some(1));
    eventually("the lease to expire", HANG_TIMEOUT.get(), || {
        ensure!(redis.command(&["EXISTS", NAME])?.as_int() == Some(0), "the key is still locked");
        Ok(())
    })
}

/// After an eviction, a delayed duplicate of the holder's acquire can get the key again, with a new token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_grant_to_the_same_owner_does_not_keep_its_guard_alive() -> Result<()> {
    const READERS: &str = "lock:{df}#readers:orders/42";
    for (is_shared, verifies) in [(false, false), (false, true), (true, false), (true, true)] {
        let redis = Redis::start()?;
        let locks = connect(redis.address(), if verifies { long() } else { brief() }).await?;
        let guard = if is_shared { locks.lock_shared(KEY).await? } else { locks.lock(KEY).await? };
        let token = (guard.fencing_token().get() + 1).to_string();
        if let [reader, expiry] = &redis.command(&["ZRANGE", READERS, "0", "0", "WITHSCORES"])?.texts()[..] {
            redis.command(&["ZADD", READERS, expiry, &format!("{}:{token}", &reader[..32])])?;
        }
        redis.command(&["SETRANGE", NAME, "33", &token])?;
        if verifies {
            assert_eq!(guard.verify().await.unwrap_err().kind(), ErrorKind::Lost);
        }
        soon("the loss", guard.lost()).await;
    }
    Ok(())
}
