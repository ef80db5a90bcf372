//! Readers in the queue: their names, the writers behind them, and evicting more than one transaction can.

use lock_etcd::{
    Evict,
    inspect::{Identity, LockHolder},
};

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reused_name_has_the_mode_of_its_new_claim() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long_ttl()).await?;
    let mut owners: Vec<String> = Vec::new();
    for is_shared in [false, true, false, true] {
        let guard = if is_shared { locks.lock_shared("a").await? } else { locks.lock("a").await? };
        let entry = locks.queue("a").await?.remove(0);
        let mark: &str = if is_shared { "~" } else { "" };
        assert_eq!(etcd.keys("lock/a:")?, [format!("lock/a:{mark}{}", entry.owner)]);
        assert_eq!(entry.is_shared, is_shared);
        owners.push(entry.owner);
        guard.release().await?;
    }
    owners.dedup();
    assert_eq!(owners.len(), 1, "the name is reused");
    Ok(())
}

/// A writer watches only the reader directly before it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_waits_for_readers_before_its_predecessor() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long_ttl()).await?;
    let first = locks.lock_shared("a").await?;
    let second = locks.lock_shared("a").await?;
    let writer = waiter(&locks, "a", 2).await;
    // Each entry has its own watch, and the writer watches its predecessor twice.
    wait_for_watches(&etcd, 5).await;
    second.release().await?;
    wait_for_watches(&etcd, 4).await;
    ensure!(!writer.is_finished(), "the first reader still holds the lock");
    first.release().await?;
    Ok(served(writer).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eviction_of_many_readers_keeps_its_token_while_they_leave() -> Result<()> {
    // More than etcd's limit of 128 operations per transaction.
    const READERS: usize = 130;
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long_ttl().with_request_timeout(HANG_TIMEOUT.get())).await?;
    let oldest = locks.lock_shared("a").await?;
    let others = try_join_all((1..READERS).map(|_| locks.lock_shared("a"))).await?;
    let holder: LockHolder = locks.holder("a").await?.context("the readers hold the lock")?;
    assert_eq!((holder.fencing_token, holder.readers), (oldest.fencing_token(), Some(READERS)));

    ensure!(locks.evict(&holder, Evict::ToldFirst, Identity::here("ann")).await?);
    soon("the losses", join_all(others.iter().chain([&oldest]).map(LockGuard::lost))).await;
    drop(oldest);
    wait_for_queue_len(&locks, "a", READERS - 1).await;
    let left: LockHolder = locks.holder("a").await?.context("the key stays locked")?;
    assert_eq!((left.is_evicted, left.fencing_token), (true, holder.fencing_token));

    let newcomer = locks.lock_shared("a").await?;
    ensure!(locks.evict(&holder, Evict::AtOnce, Identity::here("ann")).await?);
    assert_eq!(locks.queue("a").await?.len(), 1, "only the evicted readers are deleted");
    Ok(newcomer.release().await?)
}
