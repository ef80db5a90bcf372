//! Which shard slots a server serves during a migration, and after a restart.

use std::collections::HashSet;

use lock_core::backend::LockerContext;
use lock_setnx::{
    Key, SetnxStore,
    lock_core::movable::{Marker, NotOpen, Slot, SlotStore},
};

use crate::common::*;

const MARKER: &str = "lock:{slot:df}#marker";
const SEALED: &str = "sealed 0 b 1 00000000000000aa";

async fn movable(redis: &Redis) -> Result<SetnxLocker> {
    let context = LockerContext::new(&Options::default());
    Ok(SetnxLocker::connect_movable(redis.url(), Options::default().with_recovery_pause(false), context)
        .await?)
}

fn store(locks: &SetnxLocker) -> &SetnxStore {
    locks.backend().store()
}

fn slot() -> Slot {
    Slot::of(&Key::new(KEY).expect("a key"))
}

/// Sets the slot's marker to `to` if it is `from`. Returns whether it was changed.
async fn change_marker(locks: &SetnxLocker, from: &str, to: &str) -> Result<bool> {
    let from: Option<Marker> = if from.is_empty() { None } else { Some(from.parse()?) };
    Ok(store(locks).change_marker(slot(), from.as_ref(), &to.parse()?).await?)
}

/// Asserts that an acquire fails because the slot is not open, and returns the marker in the error.
async fn rejecting_marker(locks: &SetnxLocker) -> Result<Option<Marker>> {
    let error = locks.try_lock(KEY).await.optional().expect_err("the slot is not open");
    ensure!(error.kind() == ErrorKind::Unavailable, "{error}");
    Ok(NotOpen::of(&error).expect("the cause is `NotOpen`").marker.clone())
}

/// Unlike an append-only file, a snapshot may predate the seal, so the server would grant keys that have migrated.
#[tokio::test(flavor = "multi_thread")]
async fn restart_from_a_snapshot_closes_all_slots() -> Result<()> {
    let redis = Redis::start()?;
    let locks = movable(&redis).await?;
    change_marker(&locks, "", "open 0").await?;
    redis.command(&["SAVE"])?;
    change_marker(&locks, "open 0", SEALED).await?;
    redis.restart()?;
    ensure!(redis.command(&["GET", MARKER])?.text() == "open 0", "the snapshot has the old marker");
    ensure!(rejecting_marker(&locks).await?.is_none());
    ensure!(redis.command(&["EXISTS", MARKER])?.as_int() == Some(0));

    let redis = Redis::builder().persistence(Persistence::AofAlways).start()?;
    let locks = movable(&redis).await?;
    change_marker(&locks, "", "open 0").await?;
    redis.restart()?;
    Ok(locks.lock(KEY).await?.release().await?)
}

/// Replication doesn't change the server's run ID, scripts or connections.
#[tokio::test(flavor = "multi_thread")]
async fn replicating_older_data_does_not_reopen_a_slot() -> Result<()> {
    for claims in [1, 50] {
        let redis = Redis::start()?;
        let idle = movable(&redis).await?;
        let reader = movable(&redis).await?;
        let mover = movable(&redis).await?;
        change_marker(&mover, "", "open 0").await?;
        idle.lock(KEY).await?.release().await?;
        let copy = Redis::builder().replica_of(redis.port()).start()?;
        copy.promote()?;
        change_marker(&mover, "open 0", SEALED).await?;
        redis.copy_data_from(&copy)?;
        ensure!(redis.command(&["GET", MARKER])?.text() == "open 0", "the old marker was replicated");
        // With many claims, these acquires are batched.
        for result in join_all((0..claims).map(|_| idle.try_lock(KEY))).await {
            let error = result.expect_err("the slot was sealed");
            ensure!(NotOpen::of(&error).is_some_and(|not_open| not_open.marker.is_none()), "{error}");
        }
        ensure!(store(&reader).marker(slot()).await?.is_none());
    }
    Ok(())
}

/// A restarted server scans in a different order, so the old cursor is meaningless.
#[tokio::test(flavor = "multi_thread")]
async fn scan_is_complete_across_a_restart() -> Result<()> {
    const HOLDS: usize = 5000;
    let redis = Redis::builder().persistence(Persistence::Aof).config("appendfsync", "no").start()?;
    let fill = "for n = 1, ARGV[1] do redis.call('SET', 'k' .. n, string.rep('a', 32) .. ':7@0') end";
    redis.command(&["EVAL", fill, "0", &HOLDS.to_string()])?;
    let mut cursor = "0".to_owned();
    let mut found = HashSet::new();
    let mut rounds = 0;
    while rounds == 0 || cursor != "0" {
        let script = include_str!("../../../shared/lock-redis-common/scripts/holders.lua");
        let mut texts = redis.command(&["EVAL", script, "1", "k", "k*", &cursor])?.texts().into_iter();
        cursor = texts.next().expect("a cursor");
        found.extend(texts.skip(1).step_by(4));
        rounds += 1;
        if rounds == 3 {
            redis.restart()?;
        }
    }
    ensure!(found.len() == HOLDS, "{} of {HOLDS}", found.len());
    Ok(())
}
