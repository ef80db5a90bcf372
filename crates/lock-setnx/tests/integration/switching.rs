//! What a client with `also_locking` shares with this library's clients that only use the secondary backend.

use futures_util::FutureExt;
use lock_conformance::do_run;
use lock_setnx::{AnyLocker, Once, Run, Secondary};

use crate::common::*;

const OLD_KEY: &str = "orders/42.old";

/// Returns the clients from before, during and after a switch.
async fn clients(redis: &Redis) -> Result<(SetnxLocker, AnyLocker, SetnxLocker)> {
    let client = |prefix: &str| connect(redis.address(), long_ttl().with_prefix(prefix));
    let secondary = Secondary::new(client("old").await?).with_names(|key| format!("{key}.old"));
    Ok((client("old").await?, client("new").await?.also_locking(secondary).into(), client("new").await?))
}

#[tokio::test]
async fn readers_share_a_key_with_old_readers_and_exclude_old_writers() -> Result<()> {
    let redis = Redis::start()?;
    let (old, both, _) = clients(&redis).await?;
    let reader = both.lock_shared(KEY).await?;
    assert!(old.try_lock(OLD_KEY).await.optional()?.is_none());
    let old_reader = old.try_lock_shared(OLD_KEY).await.context("readers share the key")?;
    reader.release().await?;
    assert!(both.try_lock(KEY).await.optional()?.is_none());
    old_reader.release().await?;
    let _writer = old.lock(OLD_KEY).await?;
    assert!(both.try_lock_shared(KEY).await.optional()?.is_none());
    Ok(())
}

#[tokio::test]
async fn a_semaphore_counts_the_old_holders() -> Result<()> {
    let redis = Redis::start()?;
    let (old, both, _) = clients(&redis).await?;
    let (old, both) = (old.permits(OLD_KEY, 2), both.permits(KEY, 2));
    let (first, _second) = (old.acquire().await?, both.acquire().await?);
    assert!(old.try_acquire().await.optional()?.is_none() && both.try_acquire().await.optional()?.is_none());
    let slot = first.slot();
    let (next, ()) = soon("the permit", async { tokio::try_join!(both.acquire(), first.release()) }).await?;
    assert_eq!(next.slot(), slot);
    Ok(())
}

/// Waits until the permit `key` has this many waiters on the servers of `locks`.
async fn wait_for_waiters(locks: &SetnxLocker, key: &str, count: usize) {
    lock_conformance::eventually("the waiters", HANG_TIMEOUT.get(), || async {
        let waiting = locks.holder(key).await?.and_then(|holder| holder.waiting);
        ensure!(waiting == Some(count), "there are {waiting:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_semaphore_does_not_overtake_the_clients_of_the_second_rollout() -> Result<()> {
    let redis = Redis::start()?;
    let (_, both, new) = clients(&redis).await?;
    let (first, second) = (new.permits(KEY, 1), both.permits(KEY, 1));
    let held = second.acquire().await?;
    let first = tokio::spawn(async move { first.acquire().await });
    wait_for_waiters(&new, held.key().as_str(), 1).await;
    let second = tokio::spawn(async move { second.acquire().await });
    wait_for_waiters(&new, held.key().as_str(), 2).await;
    held.release().await?;
    for waiter in [first, second] {
        soon("the next permit", waiter).await??.release().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_waiter_gets_whichever_permit_an_old_client_releases() -> Result<()> {
    let redis = Redis::start()?;
    let (old, both, _) = clients(&redis).await?;
    let mut held = Vec::new();
    for index in 0..4 {
        held.push(old.lock(&format!("{OLD_KEY}#permit{index}")).await?);
    }
    let waiter = tokio::spawn(async move { both.permits(KEY, 4).acquire().await });
    wait_for_waiters(&old, held[0].key().as_str(), 1).await;
    held.remove(3).release().await?;
    assert_eq!(soon("the permit", waiter).await??.slot(), 3);
    Ok(())
}

#[tokio::test]
async fn no_stage_of_a_switch_repeats_a_run() -> Result<()> {
    let redis = Redis::start()?;
    let (old, both, new) = clients(&redis).await?;
    do_run(&old, OLD_KEY, "v1").await;
    assert!(both.last_run(KEY).await?.is_some());
    assert!(new.last_run(KEY).await?.is_none(), "reading the history must write nothing");
    assert!(matches!(both.once(KEY, &Run::named("v1")).await?, Once::Done(_)));
    assert!(matches!(new.once(KEY, &Run::named("v1")).await?, Once::Done(_)));

    do_run(&both, KEY, "v2").await;
    assert!(matches!(old.once(OLD_KEY, &Run::named("v2")).await?, Once::Done(_)));
    assert!(matches!(new.once(KEY, &Run::named("v2")).await?, Once::Done(_)));
    do_run(&new, KEY, "v3").await;
    assert!(matches!(both.once(KEY, &Run::named("v3")).await?, Once::Done(_)));

    both.forget_runs(KEY).await?;
    assert!(both.last_run(KEY).await?.is_none());
    Ok(())
}

#[tokio::test]
async fn a_secondary_that_is_the_primary_is_rejected() -> Result<()> {
    let (redis, _proxy, through_proxy) = proxied(long_ttl()).await?;
    let locks = connect(redis.address(), long_ttl()).await?;
    for secondary in [locks.clone(), through_proxy] {
        let both = locks.also_locking(secondary);
        assert_rejected(both.try_lock(KEY).await, ErrorKind::InvalidInput, "same as the primary");
        assert_rejected(
            soon("the error", both.lock(KEY)).await,
            ErrorKind::InvalidInput,
            "same as the primary",
        );
    }
    Ok(())
}

/// The task that waits for permits belongs to the primary locker, and drops both locks when that is closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_releases_the_secondary_lock_of_a_permit_that_no_waiter_has_taken() -> Result<()> {
    let (redis, proxy, old) = proxied(long_ttl().with_prefix("old")).await?;
    let new = connect(redis.address(), long_ttl().with_prefix("new")).await?;
    let both = connect(redis.address(), long_ttl().with_prefix("new")).await?.also_locking(old.clone());
    let name = old.name_in_redis("gpu#permit0")?;
    let held = new.permits("gpu", 1).acquire().await?;
    let permits = both.permits("gpu", 1);
    let mut waiting = Box::pin(permits.acquire());
    ensure!(time::timeout(scaled(Duration::from_millis(300)), &mut waiting).await.is_err());
    held.release().await?;
    // why: nothing reports that the permit is on offer; too short a time can hide a bug, but not invent one
    time::sleep(Duration::from_millis(200)).await;
    proxy.set(ToServer, Delay(Duration::from_millis(200)));
    // The task only notices that the waiter is gone once `close` has started.
    let mut closing = std::pin::pin!(both.close());
    let is_done = (&mut closing).now_or_never().is_some();
    drop(waiting);
    if !is_done {
        closing.await;
    }
    ensure!(redis.command(&["EXISTS", &name])?.as_int() == Some(0), "the secondary lock is still held");
    Ok(())
}
