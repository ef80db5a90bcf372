//! Listing and breaking locks on servers that are in trouble.

use lock_redlock::{Evict, Identity, LockHolder, ServerState, ServerStatus};

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_can_be_broken_on_full_servers() -> Result<()> {
    let set: Set = Set::start(3)?;
    let locks: RedlockLocker = set.locker(patient()).await?;
    let guard: LockGuard = locks.lock(KEY).await?;
    set.has_votes(3).await;
    set.ask(&["CONFIG", "SET", "maxmemory", "1"])?;
    // A locker would have to store this longer TTL when it connects.
    let operator: RedlockLocker = set.locker(long().with_inspect_only(true)).await?;
    let seen: LockHolder = operator.holder(KEY).await?.context("the key is free")?;
    for (how, votes) in [(Evict::ToldFirst, 3), (Evict::AtOnce, 0)] {
        let by: Identity = Identity::here(&format!("{how:?}"));
        ensure!(operator.evict(&seen, how, by.clone()).await?, "{how:?}");
        set.has_votes(votes).await;
        eventually("the record", HANG_TIMEOUT.get(), || async {
            ensure!(operator.last_eviction(KEY).await?.is_some_and(|eviction| eviction.by == by));
            Ok(())
        })
        .await;
    }
    assert_rejected(guard.release().await, ErrorKind::Lost, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_writes_nothing() -> Result<()> {
    let set: Set = Set::start(3)?;
    set.ask(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    let operator: RedlockLocker = set.locker(long().with_name("ls").with_inspect_only(true)).await?;
    ensure!(operator.holder(KEY).await?.is_none());
    ensure!(operator.holders_with_prefix("orders/", None).await?.holders.is_empty());
    set.number(&["DBSIZE"], 0).await;
    assert_eq!((operator.capabilities().shared, operator.capabilities().max_permits), (false, 64));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_shows_losses_that_no_client_has_seen() -> Result<()> {
    let set = Set::of(&[Persistence::None; 3])?;
    let reader: Vec<String> = set.with_user(&["-@write"])?;
    let votes = async || {
        let operator = RedlockLocker::connect(&reader, long().with_inspect_only(true)).await?;
        let all: Vec<ServerStatus> = operator.server_status().await;
        ensure!(!all.iter().any(|status| matches!(status.state, ServerState::Unavailable(_))), "{all:?}");
        Ok(all.iter().map(ServerStatus::is_voting).collect::<Vec<bool>>())
    };
    assert_eq!(votes().await?, [false; 3]);
    RedlockLocker::connect_movable(set.urls(), patient()).await?.close().await;
    assert_eq!(votes().await?, [true; 3]);
    set.locker(patient()).await?.close().await;
    set.servers[0].command(&["DEL", "lock:{redlock}#slots"])?;
    set.servers[2].command(&["SAVE"])?;
    set.servers[2].restart()?;
    set.with_user(&["-@write"])?;
    assert_eq!(votes().await?, [true, true, false, false, true, false]);
    Ok(())
}
