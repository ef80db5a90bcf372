//! What clients and `lock-shards` do while a cluster is unavailable.

use std::{process::Output, time::Duration};

use anyhow::{Result, ensure};
use lock_conformance::{HANG_TIMEOUT, assert_rejected, eventually};
use lock_sharded::{Epoch, ErrorKind, Mover, OptionalExt, ShardMap, ShardedLocker, Step};
use tokio::task::block_in_place;

use crate::{
    deployment::{Deployment, HELD, OTHER, TTL, assert_held, options, tests},
    servers::{Kind::Redis, Servers},
};

tests! {
    commands_fail_if_a_cluster_is_unknown
    force_rejects_a_cluster_that_responds_with_an_error
    slot_can_be_forced_back_if_the_new_cluster_is_gone
    copies_are_freed_if_the_old_cluster_is_gone
    a_dead_cluster_only_affects_its_own_slots
    clients_follow_a_cluster_to_its_new_url
}

/// Runs `lock-shards`, checks that it exits with 1, and returns its output.
async fn failure_of(deployment: &Deployment, arguments: &str) -> Result<String> {
    let (mut tool, _map) = deployment.tool(arguments).await?;
    let Output { status, stdout, stderr } = tool.output().await?;
    let text = String::from_utf8([stdout, stderr].concat())?;
    ensure!(status.code() == Some(1), "`{arguments}` exited with {status}: {text}");
    Ok(text)
}

/// Only the old cluster knows of the migration, because the new one is already open.
async fn commands_fail_if_a_cluster_is_unknown() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    deployment.stop_before(Step::Drain, "b").await?;
    block_in_place(|| deployment.clusters[0].kill())?;
    let status = failure_of(&deployment, "status").await?;
    ensure!(status.contains("255 slots  unknown") && !status.contains("not open"), "{status}");
    let reverse = format!("reverse --slots {}", deployment.slot);
    for arguments in ["resume", "abort", "plan --slots all --to b", "force --slots all --retire a", &reverse]
    {
        let text = failure_of(&deployment, arguments).await?;
        ensure!(text.contains("cannot read the slots of cluster a"), "{arguments}: {text}");
    }
    ensure!(deployment.mover().await?.unfinished().await.is_err());
    Ok(())
}

async fn force_rejects_a_cluster_that_responds_with_an_error() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    deployment.clusters[0].redis()[0].command(&["CONFIG", "SET", "requirepass", "new"])?;
    let to = deployment.name("b").await?;
    let forced = deployment.mover().await?.force(deployment.slot, &to, Duration::ZERO, &()).await;
    assert_rejected(forced, ErrorKind::Auth, "may still grant locks");
    Ok(())
}

/// Only the new cluster knows whether it has opened the slot, so the migration can't be aborted without it.
async fn slot_can_be_forced_back_if_the_new_cluster_is_gone() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let guard = deployment.locker().await?.lock(HELD).await?;
    deployment.stop_before(Step::Open, "b").await?;
    block_in_place(|| deployment.clusters[1].kill())?;
    let abort = failure_of(&deployment, "abort").await?;
    ensure!(abort.contains("force --to a"), "{abort}");
    let epoch = deployment.force("a").await?;
    let locks = deployment.locker().await?;
    ensure!(Epoch::of(locks.lock(OTHER).await?.fencing_token()) == epoch);
    ensure!(locks.try_lock(HELD).await.optional()?.is_none(), "the lock should be held");
    assert_held(&guard).await
}

async fn copies_are_freed_if_the_old_cluster_is_gone() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    // Without the new cluster in its map, the holder can't adopt its lock.
    let only_a = ShardMap::even([("a", &deployment.clusters[0].urls()[0])])?;
    let guard = ShardedLocker::connect(only_a, options()).await?.lock(HELD).await?;
    deployment.stop_before(Step::Drain, "b").await?;
    block_in_place(|| deployment.clusters[0].kill())?;
    let token = guard.fencing_token();
    drop(guard);
    let locks = deployment.locker().await?;
    ensure!(locks.try_lock(HELD).await.optional()?.is_none(), "the copy should block the key");
    deployment.force("b").await?;
    ensure!(locks.lock(HELD).await?.fencing_token() > token);
    Ok(())
}

/// The map is older than the migration of one slot, and is repaired after the old cluster has been shut down.
async fn a_dead_cluster_only_affects_its_own_slots() -> Result<()> {
    let deployment = Deployment::start(&[Redis, Redis]).await?;
    let old_map = deployment.source.load().await?;
    deployment.move_to("b").await?;
    block_in_place(|| deployment.clusters[0].kill())?;
    let locks = ShardedLocker::connect(old_map.clone(), options()).await?;
    locks.lock(HELD).await?.release().await?;
    assert_rejected(locks.try_lock("orders/42").await, ErrorKind::Unavailable, "");

    let only_b = ShardMap::even([("b", &deployment.clusters[1].urls()[0])])?;
    ensure!(Mover::connect(only_b, options()).await?.rebuild_map().await? == 1);
    block_in_place(|| deployment.clusters[1].kill())?;
    assert_rejected(ShardedLocker::connect(old_map, options()).await, ErrorKind::Unavailable, "");
    Ok(())
}

async fn clients_follow_a_cluster_to_its_new_url() -> Result<()> {
    let deployment = Deployment::start(&[Redis]).await?;
    let locks =
        ShardedLocker::connect(deployment.source.clone(), options().with_renew_every(TTL.get() / 40)).await?;
    let rebuilt = block_in_place(|| Servers::start(Redis))?;
    block_in_place(|| deployment.clusters[0].kill())?;
    deployment.source.update(|map| map.with_cluster("a", &rebuilt.urls()[0])).await?;
    let epoch = deployment.force("a").await?;
    let guard = eventually("the new URL to be used", HANG_TIMEOUT.get(), || locks.lock(HELD)).await;
    ensure!(Epoch::of(guard.fencing_token()) == epoch);
    Ok(())
}
