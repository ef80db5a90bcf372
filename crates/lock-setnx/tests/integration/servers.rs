//! A server that loses data, fails over, is still loading, runs out of memory or revokes permissions.

use std::{sync::Arc, time::Instant};

use lock_redis_common::{Node, RENEW};
use test_cluster::{Front, scaled};
use tokio::{runtime::Handle, task::block_in_place};

use crate::common::*;

fn primary_and_replica() -> Result<(Redis, Redis)> {
    let primary = Redis::start()?;
    let replica = Redis::builder().replica_of(primary.port()).start()?;
    Ok((primary, replica))
}

/// Waits until the replica has the same values.
async fn wait_until_replicated(primary: &Redis, replica: &Redis, names: &[&str]) {
    for name in names {
        becomes(name, true, || {
            let [expected, actual] = [primary, replica].map(|redis| redis.command(&["DUMP", name]));
            Ok(expected?.text() == actual?.text())
        })
        .await;
    }
}

/// This happens when the server and the application are started together.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_waits_for_a_loading_server() -> Result<()> {
    // Loading takes a second even on a fast machine, because each command is delayed by 200 µs.
    let redis = Redis::builder().persistence(Persistence::Aof).config("key-load-delay", "200").start()?;
    redis.command(&["EVAL", "for _ = 1, 5000 do redis.call('INCR', 'much') end", "0"])?;
    redis.kill()?;
    std::thread::scope(|scope| {
        let restarted = scope.spawn(|| redis.restart());
        eventually("the server to start loading", HANG_TIMEOUT.get(), || {
            let info = redis.command(&["INFO", "persistence"])?.text();
            ensure!(info.contains("\nloading:1"), "{info}");
            Ok(())
        })?;
        // The client waits for half of this timeout, which is enough to load the data even on a busy machine.
        let connect = connect(redis.address(), long_ttl().with_request_timeout(HANG_TIMEOUT.get()));
        let connected = block_in_place(|| Handle::current().block_on(connect));
        restarted.join().expect("no panic")?;
        connected.map(drop).context("the client must wait for the server to load")
    })
}

#[tokio::test]
async fn demoted_primary_fails_all_requests() -> Result<()> {
    let (old, new) = primary_and_replica()?;
    let locks = connect(old.address(), long_ttl()).await?;
    let others = connect(old.address(), long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    wait_until_replicated(&old, &new, &[NAME]).await;
    new.promote()?;
    old.follow(new.port())?;
    for result in [
        guard.verify().await,
        others.lock_timeout(KEY, scaled(Duration::from_secs(1))).await.map(drop),
        locks.try_lock(KEY).await.optional().map(drop),
        others.last_run(KEY).await.map(drop),
    ] {
        assert_rejected(result, ErrorKind::Unavailable, "replica");
    }
    Ok(())
}

/// The failover either only affects new connections, or happens behind open ones, as it does on managed services.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_follow_a_failover() -> Result<()> {
    for keeps_connections in [false, true] {
        let (old, new) = primary_and_replica()?;
        let front = Front::start(old.address())?;
        let proxy = Proxy::start(old.address())?;
        let address = if keeps_connections { front.address() } else { proxy.address() };
        let holder = connect(address, without_pause()).await?;
        let others = connect(address, without_pause()).await?;
        let guard = holder.lock(KEY).await?;
        let waiter = wait(&others, KEY);
        wait_for_queue_len(&old, 1).await;
        wait_until_replicated(&old, &new, &[NAME, QUEUE]).await;
        new.promote()?;
        if keeps_connections {
            front.switch(new.address());
            old.kill()?;
            guard.verify().await?;
        } else {
            proxy.retarget(new.address());
            // The connections to the old server stay open.
            old.follow(new.port())?;
            others.try_lock("another").await.context("the key is free")?.release().await?;
        }
        becomes("a subscriber on the new primary", true, || {
            Ok(!new.command(&["PUBSUB", "CHANNELS", "lock:#*"])?.texts().is_empty())
        })
        .await;
        guard.release().await?;
        served(waiter).await.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_leaves_a_primary_whose_replica_was_promoted() -> Result<()> {
    let (old, new) = primary_and_replica()?;
    let proxy = Proxy::start(old.address())?;
    let locks = connect(proxy.address(), long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    wait_until_replicated(&old, &new, &[NAME]).await;
    new.promote()?;
    old.command(&["CONFIG", "SET", "min-replicas-to-write", "2"])?;
    assert_rejected(locks.try_lock("another").await, ErrorKind::Unavailable, "too few replicas");
    proxy.retarget(new.address());
    guard.verify().await?;
    Ok(guard.release().await?)
}

/// The counter is first rolled back, as by a snapshot or an unsynced append-only file, and then lost completely.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_increase_after_the_counter_is_rolled_back() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), short_ttl()).await?;
    let token = async || {
        let guard = locks.lock(KEY).await?;
        let token = guard.fencing_token().get();
        guard.release().await?;
        anyhow::Ok(token)
    };
    let older = token().await?;
    let newest = token().await?;
    redis.kill()?;
    redis.restart_without_data()?;
    redis.command(&["SET", FENCE, &older.to_string()])?;
    let next = token().await?;
    // This time, the counter disappears without a restart that the client could detect.
    redis.command(&["FLUSHALL"])?;
    let last = token().await?;
    ensure!(newest < next && next < last, "{newest}, {next}, {last}");
    // A counter that is ahead of the clock is incremented by one, up to its limit.
    for ahead in [1 << 52, (1 << 53) - 2] {
        redis.command(&["SET", FENCE, &ahead.to_string()])?;
        ensure!(token().await? == ahead + 1);
    }
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::UnsafeConfig, FENCE);
    Ok(())
}

/// `TIME` returns seconds and microseconds, and doesn't pad the microseconds with zeros.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_are_the_time_in_microseconds() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), short_ttl()).await?;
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
async fn waiter_does_not_spin_while_the_server_is_down() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), short_ttl()).await?;
    let _guard = locks.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), short_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    redis.kill()?;
    // Replace the server with a listener that counts connections and closes them.
    let listener = TcpListener::bind(redis.address())?;
    listener.set_nonblocking(true)?;
    let mut connections = 0;
    let started = Instant::now();
    while started.elapsed() < scaled(Duration::from_secs(1)) {
        match listener.accept() {
            Ok(_) => connections += 1,
            // why: the rate of connections can only be measured by letting time pass
            Err(_) => time::sleep(Duration::from_millis(1)).await,
        }
    }
    // The waiter polls ten times per TTL, with a few connections each time. A busy loop would open thousands.
    ensure!((1..100).contains(&connections), "{connections} connections in a second");
    waiter.abort();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_does_not_spin_if_its_subscriptions_keep_closing() -> Result<()> {
    let (redis, _proxy, locks) = proxied(long_ttl()).await?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let waiter = wait(&locks, KEY);
    wait_for_queue_len(&redis, 1).await;
    let mut admin = redis.connect(HANG_TIMEOUT.get())?;
    let mut closed = 0;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(1) {
        closed += admin.call(&["CLIENT", "KILL", "TYPE", "pubsub"])?.as_int().context("a count")?;
        time::sleep(Duration::from_millis(2)).await; // why: a pause between rounds
    }
    ensure!((1..10).contains(&closed), "{closed} subscriptions in a second");
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_survives_half_open_connections() -> Result<()> {
    let (redis, proxy, locks) = proxied(short_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    becomes("a renewal", true, || Ok(redis.calls("pexpire")? > 0)).await;
    proxy.blackhole_responses();
    assert_held_for(&[guard], scaled(Duration::from_secs(4))).await;
    Ok(())
}

/// The engine would only retry after a whole request timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_keeps_connecting_while_the_old_connection_hangs() -> Result<()> {
    let redis = Redis::start()?;
    let proxy = Proxy::start(redis.address())?;
    let target = Arc::new(Target::url(&format!("redis://{}", proxy.address()))?);
    let timeout = scaled(Duration::from_millis(500));
    let node = Node::new(target, timeout, Duration::from_secs(3600), &Handle::current());
    let renew = || node.renew(&RENEW, &[NAME], &["1000", "nobody"]);
    renew().await?;
    proxy.blackhole_responses();
    proxy.reject_connections(true);
    ensure!(time::timeout(timeout, renew()).await.is_err(), "the connection still responds");
    let attempts = proxy.connection_attempts();
    let recover = async {
        becomes("a failed attempt and its retry", true, || Ok(proxy.connection_attempts() > attempts + 1))
            .await;
        proxy.reject_connections(false);
    };
    assert_eq!(soon("the renewal", async { tokio::join!(renew(), recover).0 }).await?.value, [false]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_survives_maxclients_but_not_revoked_permissions() -> Result<()> {
    let redis = Redis::start()?;
    let mut admin = redis.connect(HANG_TIMEOUT.get())?;
    let address = with_user(&redis, &[])?;
    becomes("clients", 1, || Ok(admin.call(&["CLIENT", "LIST"])?.text().lines().count())).await;
    // That leaves no room for the connection that renews locks.
    admin.call(&["CONFIG", "SET", "maxclients", "2"])?;
    let locks = connect(address, short_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    assert_held_for(std::slice::from_ref(&guard), guard.remaining()).await;
    for url in [redis.url(), format!("redis://clerk:secret@{}", redis.address())] {
        assert_rejected(SetnxLocker::connect(url, short_ttl()).await, ErrorKind::Unavailable, "maxclients");
    }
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
async fn release_works_when_the_server_is_out_of_memory() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let others = connect(redis.address(), long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    let waiter = wait(&others, KEY);
    wait_for_queue_len(&redis, 1).await;
    redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    assert_rejected(locks.try_lock("orders/43").await, ErrorKind::Unavailable, "out of memory");
    guard.verify().await?;
    guard.release().await?;
    // Acquiring a reserved key needs no more memory. Another waiter can't be queued, and times out normally.
    let guard = served(waiter).await;
    ensure!(locks.lock_timeout(KEY, Duration::from_millis(50)).await.optional()?.is_none());
    guard.release().await?;
    wait_until_deleted(&redis, &[NAME, QUEUE]).await;
    redis.command(&["CONFIG", "SET", "maxmemory", "0"])?;
    Ok(locks.lock(KEY).await?.release().await?)
}

/// Redis reports a `PTTL` of 0 for only a millisecond, so the test runs the script with that one reply replaced.
#[test]
fn breaking_a_lock_in_its_last_millisecond_does_not_extend_the_lease() -> Result<()> {
    const LAST_MILLISECOND: &str = "local server = redis
        local redis = {call = function(name, ...) return name == 'PTTL' and 0 or server.call(name, ...) end}";
    let script = format!(
        "{LAST_MILLISECOND}\n{}",
        include_str!("../../../shared/lock-redis-common/scripts/evict.lua")
    );
    let redis = Redis::start()?;
    let holder = "a".repeat(32);
    let placeholder = "0".repeat(32);
    redis.command(&["SET", NAME, &format!("{holder}:1"), "PX", "3600000"])?;
    assert_eq!(redis.command(&["EVAL", &script, "1", NAME, &holder, &placeholder])?.as_int(), Some(1));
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
        let locks = connect(redis.address(), if verifies { long_ttl() } else { short_ttl() }).await?;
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

#[tokio::test]
async fn a_former_primary_cannot_report_a_detached_lock_as_lost() -> Result<()> {
    let (demoted, primary) = (Redis::start()?, Redis::start()?);
    let locks = SetnxLocker::connect(demoted.url(), long_ttl()).await?;
    SetnxLocker::connect(primary.url(), long_ttl())
        .await?
        .lock(KEY)
        .await?
        .detach("job", Duration::from_secs(600))
        .await?;
    primary.pause()?;
    demoted.follow(primary.port())?;
    assert_eq!(locks.resume(KEY, "job").await.unwrap_err().kind(), ErrorKind::Unavailable);
    Ok(())
}
