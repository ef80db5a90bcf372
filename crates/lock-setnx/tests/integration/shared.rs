//! The behavior of shared locks that depends on how Redis stores a group of readers.

use lock_core::backend::with_background;
use lock_setnx::{
    Evict,
    inspect::{Identity, LockHolder},
};
use tokio::runtime::Handle;

use crate::common::*;

const READERS: &str = "lock:{df}#readers:orders/42";

async fn holder(locks: &SetnxLocker) -> Result<LockHolder> {
    locks.holder(KEY).await?.context("the key is free")
}

/// Puts a writer into the queue that never responds. `suffix` is what follows its owner ID.
fn queue_unresponsive_writer(redis: &Redis, suffix: &str) -> Result<()> {
    redis.command(&["ZADD", QUEUE, "1", &format!("{}{suffix}", "a".repeat(32))])?;
    redis.command(&["APPEND", NAME, "+"]).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_of_a_reader_costs_one_request() -> Result<()> {
    let redis = Redis::start()?;
    let locks = with_background(Handle::current(), connect(redis.address(), long_ttl())).await?;
    let before = redis.calls("evalsha")?;
    let first = locks.lock_shared(KEY).await?;
    let second = locks.lock_shared(KEY).await?;
    assert_eq!(first.fencing_token(), second.fencing_token());
    first.release().await?;
    second.release().await?;
    assert_eq!(redis.calls("evalsha")? - before, 4);
    assert_eq!(redis.command(&["EXISTS", NAME, READERS])?.as_int(), Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_that_is_gone_does_not_block_readers() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(with_documented_user(&redis)?, long_ttl()).await?;
    let _first = locks.lock_shared(KEY).await?;
    queue_unresponsive_writer(&redis, "!lock:#killed")?;
    ensure!(
        locks.try_lock_shared(KEY).await.optional()?.is_some(),
        "a writer without a subscription is dropped immediately"
    );
    queue_unresponsive_writer(&redis, "?lock:#frozen")?;
    ensure!(locks.try_lock_shared(KEY).await.optional()?.is_none(), "the writer may still respond");
    soon("the probe to expire", locks.lock_shared(KEY)).await?.release().await?;
    wait_until_deleted(&redis, &[QUEUE]).await;
    Ok(())
}

/// The waiting reader is only an entry in the queue, so it can't find out by polling.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_writer_notifies_the_readers_behind_it() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(with_documented_user(&redis)?, long_ttl()).await?;
    let _first = locks.lock_shared(KEY).await?;
    let writer = wait(&locks, KEY);
    wait_for_queue_len(&redis, 1).await;
    redis.command(&["ZADD", QUEUE, "9e15", &format!("{}!lock:#r", "a".repeat(32))])?;
    let before = redis.calls("publish")?;
    writer.abort();
    becomes("a notification", true, || Ok(redis.calls("publish")? > before)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_renew_and_release_on_a_full_server() -> Result<()> {
    let redis = Redis::start()?;
    let options = long_ttl().with_renew_every(scaled(Duration::from_millis(20)));
    let locks = connect(redis.address(), options).await?;
    // The exclusive lock puts both modes into the same batches.
    let guards: [LockGuard; 3] =
        [locks.lock_shared(KEY).await?, locks.lock("orders/43").await?, locks.lock_shared(KEY).await?];
    redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    let leases =
        || Ok::<_, anyhow::Error>(redis.command(&["ZRANGE", READERS, "0", "0", "WITHSCORES"])?.texts());
    let before: Vec<String> = leases()?;
    becomes("a renewal", true, || Ok(leases()? != before)).await;
    assert_rejected(locks.try_lock_shared(KEY).await, ErrorKind::Unavailable, "out of memory");
    for guard in guards {
        guard.verify().await?;
        guard.release().await?;
    }
    wait_until_deleted(&redis, &[NAME, READERS]).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evicted_group_is_freed_by_its_last_reader() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl().with_name("reports")).await?;
    let first = locks.lock_shared(KEY).await?;
    let second = locks.lock_shared(KEY).await?;
    becomes("the client's name", 1, || Ok(redis.command(&["KEYS", "lock:{process}:*"])?.texts().len())).await;
    let seen: LockHolder = holder(&locks).await?;
    ensure!(seen.readers == Some(2) && seen.identity.is_some(), "{seen:?}");
    ensure!(locks.evict(&seen, Evict::ToldFirst, Identity::here("ann")).await?);
    ensure!(locks.try_lock_shared(KEY).await.optional()?.is_none(), "a reader has joined an evicted group");
    assert_rejected(first.release().await, ErrorKind::Lost, "");
    let seen: LockHolder = holder(&locks).await?;
    assert_eq!((seen.is_evicted, seen.readers, seen.fencing_token), (true, Some(1), second.fencing_token()));
    assert_rejected(second.release().await, ErrorKind::Lost, "");
    assert_eq!(redis.command(&["EXISTS", NAME, READERS])?.as_int(), Some(0));
    Ok(())
}

/// An immediate eviction leaves the set of readers behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_reader_cannot_free_an_evicted_writer() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let reader = locks.lock_shared(KEY).await?;
    ensure!(locks.evict(&holder(&locks).await?, Evict::AtOnce, Identity::here("ann")).await?);
    let _writer = soon("the freed key", locks.lock(KEY)).await?;
    ensure!(locks.evict(&holder(&locks).await?, Evict::ToldFirst, Identity::here("ann")).await?);
    assert_rejected(reader.release().await, ErrorKind::Lost, "");
    let seen: LockHolder = holder(&locks).await?;
    assert_eq!((seen.is_evicted, seen.readers), (true, None));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_permission_leaves_the_key_free() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(with_user(&redis, &["-zadd"])?, long_ttl()).await?;
    assert_rejected(locks.try_lock_shared(KEY).await, ErrorKind::Auth, "ZADD");
    assert_eq!(redis.command(&["EXISTS", NAME])?.as_int(), Some(0));
    Ok(())
}
