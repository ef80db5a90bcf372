//! Sharing locks with a library that uses `SET NX PX`.

use lock_setnx::AnyLocker;

use crate::common::*;

/// Returns a locker whose primary lock is on `redis`, and whose secondary lock is at `address`.
async fn connect_both(redis: &Redis, address: impl std::fmt::Display, options: Options) -> Result<AnyLocker> {
    let secondary = lock_setnx::secondary(format!("redis://{address}"), options).await?;
    Ok(connect(redis.address(), long_ttl()).await?.also_locking(secondary).into())
}

/// Checks mutual exclusion in both directions.
pub(crate) async fn assert_shares_locks(locks: &AnyLocker, redis: &Redis) -> Result<()> {
    let name = "lock:{orders}:é 42%";
    let they_acquire =
        || anyhow::Ok(redis.command(&["SET", name, "theirs", "NX", "PX", "3600000"])?.text() == "OK");
    let guard = locks.lock(name).await?;
    ensure!(!they_acquire()?);
    guard.verify().await?;
    guard.release().await?;
    ensure!(they_acquire()? && locks.try_lock(name).await.optional()?.is_none());
    let waiter = wait(locks, name);
    redis.command(&["PEXPIRE", name, "50"])?;
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_on_a_cache_only_if_eviction_is_accepted_and_leaves_nothing() -> Result<()> {
    log::capture();
    let (redis, cache) =
        (Redis::start()?, Redis::builder().config("maxmemory-policy", "allkeys-lru").start()?);
    let user = with_user(&cache, &["-@all", "+eval", "+evalsha", "+get", "+set", "+del", "+pexpire"])?;
    let evicting = lock_setnx::secondary(cache.url(), long_ttl()).await;
    assert_rejected(evicting, ErrorKind::UnsafeConfig, "allkeys-lru");
    let replicated = lock_setnx::secondary(format!("{}?replicas=1", redis.url()), long_ttl()).await;
    assert_rejected(replicated, ErrorKind::Unsupported, "another library");
    let locks = connect_both(&redis, format!("{user}?accept_eviction=true"), long_ttl()).await?;
    assert_shares_locks(&locks, &cache).await?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Auth, "add a pattern");
    cache.command(&["ACL", "SETUSER", "clerk", "-get"])?;
    assert_rejected(locks.try_lock("lock:a").await, ErrorKind::Auth, "to run GET");
    assert_eq!(cache.dump()?, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_data_is_reported_and_left_unchanged() -> Result<()> {
    log::capture();
    let redis = Redis::start()?;
    let locks = connect_both(&redis, redis.address(), long_ttl()).await?;
    redis.command(&["HSET", "hash", "owner", "1"])?;
    assert_rejected(locks.lock("hash").await, ErrorKind::UnsafeConfig, "Redisson");
    assert_rejected(locks.lock(FENCE).await, ErrorKind::InvalidInput, "its own data");
    let guard = locks.lock("overwritten").await?;
    redis.command(&["SET", "overwritten", "data"])?;
    assert_rejected(guard.release().await, ErrorKind::Lost, "lost");
    let polls = redis.calls("pttl")?;
    let waiter = wait(&locks, "overwritten");
    becomes("several polls", true, || Ok(redis.calls("pttl")? > polls + 5)).await;
    assert_eq!(log::warnings_containing("secondary lock's Redis key has no TTL").len(), 1);
    assert_eq!(redis.command(&["DEL", "hash", "overwritten"])?.as_int(), Some(2));
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renews_after_a_script_flush_until_the_key_is_replaced() -> Result<()> {
    let redis = Redis::start()?;
    let options = long_ttl().with_renew_every(Duration::from_millis(20));
    let guard = connect_both(&redis, redis.address(), options).await?.lock(KEY).await?;
    redis.command(&["SCRIPT", "FLUSH"])?;
    redis.command(&["PERSIST", KEY])?;
    becomes("a renewal", true, || Ok(redis.command(&["PTTL", KEY])?.as_int() > Some(0))).await;
    guard.verify().await?;
    redis.command(&["SET", KEY, "theirs"])?;
    soon("the loss", guard.lost()).await;
    assert_eq!(redis.command(&["PTTL", KEY])?.as_int(), Some(-1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_responses_and_cancelled_acquires_leave_the_key_free() -> Result<()> {
    let redis = Redis::start()?;
    let proxy = Proxy::start(redis.address())?;
    let locks = connect_both(&redis, proxy.address(), long_ttl()).await?;
    proxy.drop_next_reply();
    let guard = locks.try_lock(KEY).await.context("the retry finds its own value")?;
    proxy.drop_next_reply();
    assert_rejected(guard.release().await, ErrorKind::Unavailable, "the lock is released");
    assert_eq!(proxy.connections(), 3);

    proxy.set(ToClient, Stall);
    let waiter = wait(&locks, KEY);
    becomes("the acquire", Some(1), || Ok(redis.command(&["EXISTS", KEY])?.as_int())).await;
    waiter.abort();
    wait_until_deleted(&redis, &[KEY, NAME]).await;
    Ok(())
}
