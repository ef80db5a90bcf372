//! Listing and breaking locks with a full server, unsafe settings or limited permissions.

use lock_core::HolderPage;
use lock_setnx::{Evict, Identity, LockHolder};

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
