//! Listing and breaking locks on unhealthy servers.

use lock_core::backend::LockerContext;
use lock_redlock::{
    Evict, ServerState, ServerStatus,
    inspect::{Identity, LockHolder},
};

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_can_be_broken_on_full_servers() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(short_timeouts()).await?;
    let guard = locks.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    cluster.command_all(&["CONFIG", "SET", "maxmemory", "1"])?;
    // A locker would have to store this longer TTL when it connects.
    let operator = cluster.locker(long_ttl().with_inspect_only(true)).await?;
    let holder: LockHolder = operator.holder(KEY).await?.context("the key is free")?;
    for (mode, votes) in [(Evict::ToldFirst, 3), (Evict::AtOnce, 0)] {
        let by = Identity::here(&format!("{mode:?}"));
        ensure!(operator.evict(&holder, mode, by.clone()).await?, "{mode:?}");
        cluster.wait_for_votes(votes).await;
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
    let cluster = Cluster::start(3)?;
    cluster.command_all(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    let operator = cluster.locker(long_ttl().with_name("ls").with_inspect_only(true)).await?;
    ensure!(operator.holder(KEY).await?.is_none());
    ensure!(operator.holders_with_prefix("orders/", None).await?.holders.is_empty());
    cluster.wait_for_int(&["DBSIZE"], 0).await;
    assert_eq!((operator.capabilities().shared, operator.capabilities().max_permits), (false, 64));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_shows_losses_that_no_client_has_seen() -> Result<()> {
    let cluster = Cluster::with_persistence(&[Persistence::None; 3])?;
    let reader: Vec<String> = cluster.with_user(&["-@write"])?;
    let votes = async || {
        let operator = RedlockLocker::connect(&reader, long_ttl().with_inspect_only(true)).await?;
        let all: Vec<ServerStatus> = operator.server_status().await;
        ensure!(!all.iter().any(|status| matches!(status.state, ServerState::Unavailable(_))), "{all:?}");
        Ok(all.iter().map(ServerStatus::is_voting).collect::<Vec<bool>>())
    };
    assert_eq!(votes().await?, [false; 3]);
    let context = LockerContext::new(&short_timeouts());
    RedlockLocker::connect_movable(cluster.urls(), short_timeouts(), context).await?.close().await;
    assert_eq!(votes().await?, [true; 3]);
    cluster.locker(short_timeouts()).await?.close().await;
    cluster.servers[0].command(&["DEL", "lock:{redlock}#slots"])?;
    cluster.servers[2].command(&["SAVE"])?;
    cluster.servers[2].restart()?;
    cluster.with_user(&["-@write"])?;
    assert_eq!(votes().await?, [true, true, false, false, true, false]);
    Ok(())
}

/// An operator who restarted the next server during the pause would stop all acquires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_shows_the_pause_of_a_server_that_kept_its_data() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(long_ttl()).await?;
    let operator = cluster.locker(short_timeouts().with_inspect_only(true)).await?;
    let state = async || operator.server_status().await.remove(0).state;
    cluster.servers[0].restart()?;
    for has_started in [false, true] {
        eventually("the pause", HANG_TIMEOUT.get(), || async {
            if has_started {
                cycle(&locks).await?;
            }
            let state = state().await;
            let ServerState::NotVoting { remaining_wait } = state else { anyhow::bail!("{state:?}") };
            ensure!(remaining_wait.is_some() == has_started, "{remaining_wait:?}");
            Ok(())
        })
        .await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_not_reported_as_free_while_a_voter_is_unresponsive() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let operator = cluster.locker(short_timeouts()).await?;
    let _guard = cluster.locker(long_ttl()).await?.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    cluster.servers[0].command(&["DEL", NAME])?;
    cluster.servers[1].pause()?;
    assert_rejected(operator.holder(KEY).await, ErrorKind::Unavailable, "cannot determine");
    ensure!(operator.holder("free").await?.is_none());
    Ok(())
}
