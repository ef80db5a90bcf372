//! The recovery pause, a primary's term, and durable run records. The fault lab has the failovers under load.

use std::{io::Write, net::TcpStream, time::Instant};

use lock_conformance::eventually;
use lock_core::{Once, Run};

use crate::common::*;

/// The TTL of [`long_ttl`]. A client with this TTL sees a pause however slow the machine is.
const HOUR: Duration = Duration::from_secs(3600);

/// Longer than a term.
const NEXT_TERM: Duration = Duration::from_secs(4);

const UNCONFIRMED: &str = "cannot confirm that the server is still the primary";

/// Acquires and releases a free key, without waiting for a pause.
async fn cycle(locks: &SetnxLocker, key: &str) -> lock_setnx::Result<()> {
    locks.lock_timeout(key, Duration::ZERO).await?.release().await
}

/// Checks that the server grants nothing because of a pause, and returns that error.
pub(crate) async fn pause_of(locks: &SetnxLocker) -> lock_setnx::Error {
    eventually("the pause", HANG_TIMEOUT.get(), async || {
        let error = cycle(locks, "probe").await.expect_err("the server must pause");
        if error.is_recovery_pause() { Ok(error) } else { Err(error) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_and_promotion_pause_new_locks_but_keep_held_ones() -> Result<()> {
    for replicas in [0, 1] {
        let servers = Redis::builder().persistence(Persistence::AofAlways).start_with_replicas(replicas)?;
        let address = Proxy::start(servers[0].address())?;
        let locks = connect(address.address(), options_with_ttl(scaled(Duration::from_secs(8)))).await?;
        let guard = locks.lock(KEY).await?;
        servers[0].wait_for_replicas(replicas)?;
        servers[0].kill()?;
        servers.get(1).map_or_else(|| servers[0].restart(), Redis::promote)?;
        address.retarget(servers[replicas].address());
        let error = pause_of(&connect(address.address(), long_ttl()).await?).await;
        assert_rejected(Err::<(), _>(error), ErrorKind::Unavailable, "has restarted or has taken over");
        soon("the end of the pause", locks.lock("another")).await?.release().await?;
        guard.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_lock_waits_after_a_flush_until_a_partitioned_holder_has_stopped() -> Result<()> {
    let (redis, proxy, partitioned) = proxied(short_ttl()).await?;
    let locks = connect(redis.address(), short_ttl()).await?;
    let old = partitioned.lock(KEY).await?;
    proxy.set(ToServer, Stall);
    redis.command(&["FLUSHALL"])?;
    let (run, permits) = (Run::named("1"), locks.permits("pool", 100));
    let first = async { locks.try_lock(KEY).await.inspect(|_| assert!(!old.is_held(), "two holders")) };
    let (new, ..) = tokio::try_join!(
        first,
        locks.try_lock_shared("shared"),
        permits.try_acquire(),
        locks.once("job", &run)
    )?;
    ensure!(new.fencing_token() > old.fencing_token());
    let logged = log::warnings_containing(&redis.address().to_string()).concat();
    ensure!(
        logged.contains("waiting for the server's recovery pause") && logged.contains("lost its data"),
        "{logged}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_calls_report_the_pause_and_only_a_client_that_opts_out_skips_it() -> Result<()> {
    let redis = Redis::builder().first_pause().start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let opted_out = connect(redis.address(), without_pause()).await?;
    cycle(&opted_out, KEY).await?;
    let (timeout, permits) = (Duration::from_millis(100), locks.permits("pool", 100));
    for error in [
        locks.lock_timeout(KEY, timeout).await.optional().unwrap_err(),
        locks.lock_shared_timeout(KEY, timeout).await.optional().unwrap_err(),
        permits.acquire_timeout(timeout).await.optional().unwrap_err(),
    ] {
        ensure!(
            error.is_recovery_pause() && error.is_transient() && error.retry_after() > Some(HOUR / 2),
            "{error}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_lasts_for_the_longest_recent_ttl_or_max_ttl() -> Result<()> {
    let redis = Redis::builder().persistence(Persistence::AofAlways).start()?;
    cycle(&connect(redis.address(), long_ttl()).await?, KEY).await?;
    let locks = connect(redis.address(), short_ttl()).await?;
    cycle(&locks, KEY).await?;
    redis.restart()?;
    let error = cycle(&locks, KEY).await.expect_err("the retry over a new connection finds the pause");
    ensure!(error.is_recovery_pause() && error.retry_after() > Some(HOUR / 2), "{error}");
    redis.restart_without_data()?;
    let address = format!("{}?max_ttl=1h", redis.address());
    ensure!(pause_of(&connect(&address, short_ttl()).await?).await.retry_after() > Some(HOUR / 2));
    let longer = SetnxLocker::connect(format!("redis://{address}"), long_ttl().with_ttl(2 * HOUR)).await;
    assert_rejected(longer, ErrorKind::InvalidInput, "longer than max_ttl");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uptime_only_counts_on_an_unused_local_server_without_replicas() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("redis").display().to_string();
    let new = || Redis::builder().first_pause();
    let (local, forwarded, used) = (new().start()?, new().start()?, new().start()?);
    let (_unix, replicated) = (new().config("unixsocket", &socket).start()?, new().start_with_replicas(1)?);
    let proxy = Proxy::start(forwarded.address())?;
    cycle(&connect(used.address(), without_pause()).await?, KEY).await?;
    used.command(&["FLUSHALL"])?;
    time::sleep(scaled(Duration::from_secs(4))).await; // why: the servers need an uptime
    for (url, counts) in [
        (local.url(), true),
        (format!("redis+unix://{socket}"), true),
        (format!("redis://{}", proxy.address()), false),
        (used.url(), false),
        (replicated[0].url(), false),
    ] {
        let started = Instant::now();
        let pause = pause_of(&SetnxLocker::connect(&url, long_ttl()).await?).await;
        let total = started.elapsed() + pause.retry_after().context("a pause has a length")?;
        ensure!((total < HOUR - Duration::from_millis(100)) == counts, "{url}: {pause}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_during_a_pause_frees_the_key_without_a_handoff() -> Result<()> {
    for is_local in [true, false] {
        let redis = Redis::start()?;
        let (locks, others) =
            (connect(redis.address(), long_ttl()).await?, connect(redis.address(), long_ttl()).await?);
        let guard = locks.lock(KEY).await?;
        let waiter = wait(if is_local { &locks } else { &others }, KEY);
        wait_for_queue_len(&redis, 1).await;
        let last_token = redis.command(&["GET", FENCE])?.text();
        // The server loses its test mark and the gate's keys.
        redis.command(&["CONFIG", "RESETSTAT"])?;
        redis.command(&["EVAL", "redis.call('DEL', unpack(redis.call('KEYS', 'lock:#[os][pe]*')))", "0"])?;
        guard.release().await?;
        pause_of(&locks).await;
        ensure!(
            !waiter.is_finished() && redis.command(&["GET", FENCE])?.text() == last_token,
            "local: {is_local}"
        );
        ensure!(!redis.command(&["GET", NAME])?.text().contains(':'), "the key is held; local: {is_local}");
    }
    Ok(())
}

/// Promotes the replica, and calls `redirect` to make `target` lead there. The old primary keeps its connections.
pub(crate) async fn assert_old_primary_stops(
    servers: &[Redis],
    target: Target,
    redirect: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let locks = SetnxLocker::connect(target, short_ttl()).await?;
    let _guard = locks.lock("held").await?;
    redirect()?;
    servers[1].promote()?;
    wait_until_deleted(&servers[0], &[&locks.name_in_redis("held")?]).await;
    let _guard = eventually("a lock", HANG_TIMEOUT.get(), || locks.lock(KEY)).await;
    let has_lock = |redis: &Redis| anyhow::Ok(redis.command(&["EXISTS", NAME])?.as_int() == Some(1));
    ensure!(!has_lock(&servers[0])? && has_lock(&servers[1])?, "the old primary has granted the lock");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_stops_when_its_address_leads_to_another() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(1)?;
    let address = Proxy::start(servers[0].address())?;
    assert_old_primary_stops(&servers, Target::url(&format!("redis://{}", address.address()))?, || {
        address.retarget(servers[1].address());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_only_releases_without_a_required_replica_even_if_a_tool_acknowledges() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(1)?;
    // This connection reads the replication stream, announces no port, and acknowledges every write.
    let mut tool = TcpStream::connect(servers[0].address())?;
    tool.write_all(b"PSYNC ? -1\r\n")?;
    becomes("the tool to acknowledge", true, || {
        tool.write_all(b"REPLCONF ACK 999999999\r\n")?;
        Ok(servers[0].command(&["INFO"])?.text().contains("port=0,state=online,offset=999999999"))
    })
    .await;
    let locks = connect(format!("{}?replicas=1", servers[0].address()), long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    servers[1].promote()?;
    time::sleep(NEXT_TERM).await; // why: the last term must end
    assert_rejected(guard.verify().await, ErrorKind::Unavailable, UNCONFIRMED);
    assert_rejected(cycle(&locks, "another").await, ErrorKind::Unavailable, UNCONFIRMED);
    Ok(guard.release().await?)
}

/// Acquires and releases keys with `tasks` concurrent tasks, until the term has been renewed.
async fn keep_busy(locks: &SetnxLocker, tasks: usize) -> Result<()> {
    let started = Instant::now();
    let task = async |number: usize| {
        while started.elapsed() < NEXT_TERM {
            cycle(locks, &number.to_string()).await?;
            time::sleep(Duration::from_millis(20)).await; // why: leaves CPU time for other tests
        }
        anyhow::Ok(())
    };
    try_join_all((0..tasks).map(task)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_dies_and_returns_fails_no_call() -> Result<()> {
    for replicas in [1, 2] {
        let servers = Redis::builder().start_with_replicas(replicas)?;
        let locks = connect(servers[0].address(), long_ttl()).await?;
        let guard = locks.lock(KEY).await?;
        servers[1].kill()?;
        keep_busy(&locks, 1).await?;
        servers[1].restart()?;
        keep_busy(&locks, 1).await?;
        guard.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_user_renews_the_term_with_and_without_wait() -> Result<()> {
    for permission in ["+wait", "-wait"] {
        let servers = Redis::builder().start_with_replicas(2)?;
        let address = with_documented_user(&servers[0])?;
        servers[0].command(&["ACL", "SETUSER", "clerk", permission])?;
        let locks = connect(address, Options::default().with_ttl(scaled(Duration::from_secs(10)))).await?;
        keep_busy(&locks, 50).await.context(permission)?;
        ensure!(
            (servers[0].command(&["ACL", "LOG"])?.texts().contains(&"wait".to_owned()))
                == (permission == "-wait")
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn term_is_renewed_when_the_primary_is_out_of_memory() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(2)?;
    let locks = connect(with_documented_user(&servers[0])?, short_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    servers[0].command(&["CONFIG", "SET", "maxmemory", "1"])?;
    assert_held_for(&[guard], NEXT_TERM + scaled(Duration::from_secs(3))).await;
    assert_rejected(locks.try_lock("another").await, ErrorKind::Unavailable, "out of memory");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_eviction_policy_stops_grants_but_not_renewals() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let guard = locks.lock("held").await?;
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"])?;
    let rejection = async || cycle(&locks, KEY).await.err().ok_or("a grant");
    let error = eventually("a rejection", HANG_TIMEOUT.get(), rejection).await;
    assert_rejected(Err::<(), _>(error), ErrorKind::UnsafeConfig, "volatile-lru");
    guard.verify().await?;
    cycle(&connect(format!("{}?accept_eviction=true", redis.address()), long_ttl()).await?, KEY).await?;
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"])?;
    Ok(cycle(&locks, KEY).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_most_once_run_requires_a_synced_append_only_file() -> Result<()> {
    let run = Run::named("1").start_at_most_once();
    let unsynced = Redis::builder().persistence(Persistence::Aof).config("appendfsync", "no");
    for redis in [Redis::builder().default_config().start()?, unsynced.start()?] {
        let locks = connect(redis.address(), long_ttl()).await?;
        assert_rejected(locks.once(KEY, &run).await, ErrorKind::UnsafeConfig, "append-only file");
        ensure!(locks.last_run(KEY).await?.is_none());
        lock_conformance::do_run(&locks, KEY, "1").await;
    }
    let redis = Redis::builder().persistence(Persistence::Aof).start()?;
    let started = connect(with_documented_user(&redis)?, long_ttl()).await?.once(KEY, &run).await?;
    redis.restart()?;
    let record = connect(redis.address(), long_ttl()).await?.last_run(KEY).await?;
    ensure!(matches!(started, Once::Mine(_)) && record.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_most_once_run_only_starts_when_a_replica_has_its_record() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(1)?;
    let locks = connect(with_documented_user(&servers[0])?, long_ttl()).await?;
    servers[1].pause()?;
    let run = Run::named("1").start_at_most_once();
    let job = tokio::spawn(async move { locks.once("unreplicated", &run).await });
    let is_retrying = || Ok(log::warnings_containing("unreplicated").concat().contains("not confirmed"));
    becomes("a retry", true, is_retrying).await;
    ensure!(!job.is_finished(), "no replica has the record");
    servers[1].resume()?;
    ensure!(matches!(soon("the start", job).await??, Once::Mine(_)));
    servers[1].promote()?;
    ensure!(connect(servers[1].address(), long_ttl()).await?.last_run("unreplicated").await?.is_some());
    Ok(())
}
