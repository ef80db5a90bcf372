//! Listing locks and evicting readers.

use std::collections::HashSet;

use lock_core::backend::LockerContext;
use lock_zk::lock_core::{
    Evict, Key,
    inspect::{Identity, LockHolder},
    movable::{Epoch, Marker, MovableBackend, Slot, SlotStore},
};

use crate::common::*;

/// The checks share a server because starting one takes longer than all of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn operators_see_and_break_locks() -> Result<()> {
    let zookeeper = ZooKeeper::builder().keeps_containers().config("enforceQuota", "true").start()?;
    inspecting_creates_no_node(&zookeeper).await?;
    only_the_first_page_fetches_all_keys(&zookeeper).await?;
    a_sharded_session_gets_its_name_once_the_quota_allows_it(&zookeeper).await?;
    a_sharded_eviction_waits_for_the_ttl_of_the_holder(&zookeeper).await?;
    evicted_readers_keep_the_key_until_each_has_released(&zookeeper).await
}

async fn inspector(servers: &str) -> lock_zk::Result<ZkLocker> {
    let options = Options::default().with_ttl(LONG_TTL).with_request_timeout(HANG_TIMEOUT.get());
    ZkLocker::connect(servers, options.with_inspect_only(true)).await
}

async fn inspecting_creates_no_node(zookeeper: &ZooKeeper) -> Result<()> {
    let locks: ZkLocker = inspector(&zookeeper.address().to_string()).await?;
    assert_eq!((locks.holder(KEY).await?, locks.holders(None).await?.holders), (None, Vec::new()));
    assert_eq!(operator(zookeeper).await?.list_children("/").await?, ["zookeeper"]);
    let missing = format!("{}/missing", zookeeper.address());
    assert_rejected(inspector(&missing).await, ErrorKind::UnsafeConfig, "chroot");
    Ok(())
}

async fn only_the_first_page_fetches_all_keys(zookeeper: &ZooKeeper) -> Result<()> {
    const KEYS: usize = 1_001;
    const KEY_LEN: usize = 200;
    let locks: ZkLocker = locker(zookeeper.address(), LONG_TTL).await?;
    let keys: Vec<String> = (0..KEYS).map(|number| format!("a/{number:0KEY_LEN$}")).collect();
    let _guards: Vec<LockGuard> = try_join_all(keys.iter().map(|key| locks.lock(key))).await?;
    let proxy = Proxy::start(zookeeper.address())?;
    let address = proxy.address().to_string();
    let direct = inspector(&zookeeper.address().to_string()).await?;
    let via_proxy = inspector(&address).await?;
    let all_keys = u64::try_from(KEYS * KEY_LEN)?;

    // The cursor of another locker works too, but requires fetching the keys again.
    let mut page = direct.holders_with_prefix("a/", None).await?;
    let mut listed: HashSet<String> = HashSet::new();
    let mut fetches: Vec<bool> = Vec::new();
    loop {
        listed.extend(page.holders.iter().map(|holder| holder.key.as_str().to_owned()));
        let Some(next) = page.next else { break };
        let before: u64 = proxy.bytes(ToClient);
        page = via_proxy.holders_with_prefix("a/", Some(&next)).await?;
        fetches.push(proxy.bytes(ToClient) - before > all_keys);
    }
    assert_eq!(fetches, [true, false, false]);
    assert_eq!(listed, keys.iter().cloned().collect());

    let before: u64 = proxy.bytes(ToClient);
    let holder: LockHolder = via_proxy.holder(&keys[7]).await?.context("it is held")?;
    ensure!(via_proxy.evict(&holder, Evict::AtOnce, Identity::here("ann")).await?);
    ensure!(proxy.bytes(ToClient) - before < all_keys, "breaking one lock fetched all keys");
    Ok(())
}

async fn evicted_readers_keep_the_key_until_each_has_released(zookeeper: &ZooKeeper) -> Result<()> {
    let locks: ZkLocker = locker(zookeeper.address(), LONG_TTL).await?;
    let holder = async || locks.holder(KEY).await?.context("it is held");
    let readers: [LockGuard; 2] = [locks.lock_shared(KEY).await?, locks.lock_shared(KEY).await?];
    ensure!(locks.evict(&holder().await?, Evict::ToldFirst, Identity::here("ann")).await?);
    soon("the loss", join_all(readers.iter().map(LockGuard::lost))).await;
    let evicted: LockHolder = holder().await?;
    assert_eq!((evicted.is_evicted, evicted.readers), (true, Some(2)));

    let reader: ZkLocker = locks.clone();
    let later = tokio::spawn(async move { reader.lock_shared(KEY).await });
    wait_for_queue_len(&operator(zookeeper).await?, 3).await;
    let seen: LockHolder = holder().await?;
    assert_eq!((seen.is_evicted, seen.readers, seen.waiting), (true, Some(2), Some(1)));
    let [first, _second]: [LockGuard; 2] = readers;
    assert_rejected(first.release().await, ErrorKind::Lost, "");
    // A lock that is already known to be lost is cleaned up in the background.
    wait_for_queue_len(&operator(zookeeper).await?, 2).await;
    let seen: LockHolder = holder().await?;
    assert_eq!((seen.is_evicted, seen.readers, seen.waiting), (true, Some(1), Some(1)));
    ensure!(!later.is_finished(), "the second reader may still be using the lock");
    ensure!(locks.evict(&seen, Evict::AtOnce, Identity::here("ann")).await?);
    served(later).await.release().await?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_some(), "a placeholder is left");
    Ok(())
}

/// The holder has no name and never releases its lock. The server's maximum timeout is longer than the test waits.
async fn a_sharded_eviction_waits_for_the_ttl_of_the_holder(zookeeper: &ZooKeeper) -> Result<()> {
    let options =
        Options::default().with_prefix("sharded").with_ttl(test_cluster::scaled(Duration::from_secs(4)));
    let context = LockerContext::new(&options);
    let locks = ZkLocker::connect_movable(&*zookeeper.address().to_string(), options, context).await?;
    let open = Marker::Open { epoch: Epoch::default() };
    ensure!(locks.backend().slots().change_marker(Slot::of(&Key::new(KEY)?), None, &open).await?);
    let guard = locks.lock(KEY).await?;
    let holder: LockHolder = locks.holder(KEY).await?.context("the key is free")?;
    ensure!(locks.evict(&holder, Evict::ToldFirst, Identity::here("ann")).await?);
    let _next = soon("the end of the eviction", locks.lock(KEY)).await?;
    ensure!(!guard.is_held());
    Ok(())
}

async fn a_sharded_session_gets_its_name_once_the_quota_allows_it(zookeeper: &ZooKeeper) -> Result<()> {
    const LIMITS: &str = "/zookeeper/quota/full/zookeeper_limits";
    let operator = operator(zookeeper).await?;
    operator.mkdir("/full", &persistent()).await?;
    operator.mkdir("/zookeeper/quota/full", &persistent()).await?;
    operator.create(LIMITS, b"count=-1,bytes=-1=;countHardLimit=1", &persistent()).await?;
    operator.create("/zookeeper/quota/full/zookeeper_stats", b"count=0,bytes=0", &persistent()).await?;
    let options = Options::default().with_ttl(LONG_TTL).with_request_timeout(HANG_TIMEOUT.get());
    let servers = format!("{}/full", zookeeper.address());
    let options = options.with_name("billing");
    let context = LockerContext::new(&options);
    let locks = ZkLocker::connect_movable(&servers, options, context).await?;
    operator.delete(LIMITS, None).await?;
    let open = Marker::Open { epoch: Epoch::default() };
    ensure!(locks.backend().slots().change_marker(Slot::of(&Key::new(KEY)?), None, &open).await?);
    let _guard = locks.lock(KEY).await?;
    let holder: LockHolder = locks.holder(KEY).await?.context("the key is free")?;
    ensure!(holder.identity.is_some(), "{holder:?}");
    Ok(())
}
