//! Listing and breaking locks with a full server, unsafe settings or limited permissions.

use lock_core::inspect::HolderPage;
use lock_setnx::{
    Evict,
    inspect::{Identity, LockHolder},
};

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_can_be_broken_on_a_full_server() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    let operator = connect(redis.address(), long_ttl().with_inspect_only(true)).await?;
    let seen: LockHolder = operator.holder(KEY).await?.context("the key is free")?;
    for (how, name, expected) in [(Evict::ToldFirst, "ann", Some(true)), (Evict::AtOnce, "bob", None)] {
        let by = Identity::here(name);
        ensure!(operator.evict(&seen, how, by.clone()).await?, "{how:?}");
        assert_eq!(operator.holder(KEY).await?.map(|holder| holder.is_evicted), expected);
        assert_eq!(operator.last_eviction(KEY).await?.map(|eviction| eviction.by), Some(by));
    }
    assert_rejected(guard.release().await, ErrorKind::Lost, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_only_reads() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let _guards: [LockGuard; 2] = [locks.lock_shared("é [a]*/1").await?, locks.lock("é a/1").await?];
    redis.command(&["DEL", "lock:#format"])?;
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    let viewer = with_user(&redis, &["-@all", "+@read", "+info", "+eval", "+evalsha"])?;
    for credentials in [redis.address().to_string(), viewer] {
        let operator = connect(credentials, long_ttl().with_name("ls").with_inspect_only(true)).await?;
        let page: HolderPage = operator.holders_with_prefix("é [a]*", None).await?;
        let listed: Vec<(&str, Option<usize>)> =
            page.holders.iter().map(|holder| (holder.key.as_str(), holder.readers)).collect();
        assert_eq!(listed, [("é [a]*/1", Some(1))]);
    }
    assert_eq!(redis.command(&["EXISTS", "lock:#format"])?.as_int(), Some(0));
    redis.command(&["SET", "lock:#format", "2"])?;
    ensure!(
        connect(redis.address(), long_ttl().with_inspect_only(true)).await.is_err(),
        "the format is newer"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquires_restore_the_name_after_a_flush() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(with_documented_user(&redis)?, without_pause().with_name("billing")).await?;
    let other = connect(redis.address(), without_pause()).await?;
    let check_and_flush = async |key: &str| {
        let holder: LockHolder = other.holder(key).await?.context("the key is free")?;
        ensure!(holder.identity.is_some(), "{holder:?}");
        redis.command(&["FLUSHALL"]).map(drop)
    };
    let _first = locks.lock("first").await?;
    check_and_flush("first").await?;
    let _writer = locks.lock("writer").await?;
    check_and_flush("writer").await?;
    let _reader = locks.lock_shared("reader").await?;
    check_and_flush("reader").await?;
    let _permit = locks.permits("gpu", 1).acquire().await?;
    check_and_flush("gpu#permit0").await?;
    let guard = other.lock(KEY).await?;
    let waiter = wait(&locks, KEY);
    wait_for_queue_len(&redis, 1).await;
    guard.release().await?;
    let _handed_over = served(waiter).await;
    check_and_flush(KEY).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_who_cannot_store_its_name_still_gets_locks() -> Result<()> {
    let redis = Redis::start()?;
    let user =
        with_user(&redis, &["resetkeys", "~lock:{??}*", "~lock:#format", "~lock:#open:*", "~lock:#server"])?;
    let locks = connect(user, long_ttl().with_name("billing")).await?;
    // Most of these are batched.
    let keys: Vec<String> = (0..50).map(|number| format!("orders/{number}")).collect();
    let _guards: Vec<LockGuard> = try_join_all(keys.iter().map(|key| locks.lock(key))).await?;
    assert_eq!(locks.holder(KEY).await?.map(|holder| holder.identity), Some(None));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ignores_a_name_that_disappears() -> Result<()> {
    let redis = Redis::start()?;
    let leader = connect(redis.address(), long_ttl().with_name("billing")).await?;
    let _guard = leader.lock(KEY).await?;
    let mut watch = leader.watch_holder(KEY).with_interval(Duration::from_millis(1));
    watch.changed().await?;
    redis.command(&["DEL", &redis.command(&["KEYS", "lock:{process}:*"])?.texts()[0]])?;
    let changed = tokio::time::timeout(Duration::from_millis(100), watch.changed()).await;
    ensure!(changed.is_err(), "the same process still holds the lock: {changed:?}");
    Ok(())
}

#[tokio::test]
async fn a_watch_only_reports_a_rejection_that_lasts() -> Result<()> {
    let redis = Redis::start()?;
    let follower = connect(redis.address(), long_ttl()).await?;
    let mut watch = follower.watch_holder(KEY).with_interval(Duration::from_millis(10));
    assert!(watch.changed().await?.is_none());
    let start = time::Instant::now();
    redis.command(&["ACL", "SETUSER", "default", "resetkeys"])?;
    // Cancelling the call must not restart its retries.
    let result = soon("the error", async {
        loop {
            if let Ok(result) = time::timeout(Duration::from_millis(200), watch.changed()).await {
                break result;
            }
        }
    });
    assert_rejected(result.await, ErrorKind::Auth, KEY);
    assert!(start.elapsed() >= Duration::from_secs(3), "a rejection must be retried first");
    Ok(())
}
