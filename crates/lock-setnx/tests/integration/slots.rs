//! Slots: what one Redis grants while they move, and after it was restarted.

use std::collections::HashSet;

use lock_setnx::{
    Key, SetnxStore,
    lock_core::movable::{Marker, NotOpen, Slot, SlotStore},
};

use crate::common::*;

const MARKER: &str = "lock:{slot:df}#marker";
const SEALED: &str = "sealed 0 b 1 00000000000000aa";

async fn movable(redis: &Redis) -> Result<SetnxLocker> {
    Ok(SetnxLocker::connect_movable(redis.url(), Options::default()).await?)
}

fn store(locks: &SetnxLocker) -> &SetnxStore {
    locks.backend().store()
}

fn slot() -> Slot {
    Slot::of(&Key::new(KEY).expect("a key"))
}

/// Changes the marker of the slot from one text to another; returns whether it was the first.
async fn change(locks: &SetnxLocker, from: &str, to: &str) -> Result<bool> {
    let from: Option<Marker> = if from.is_empty() { None } else { Some(from.parse()?) };
    Ok(store(locks).change_marker(slot(), from.as_ref(), &to.parse()?).await?)
}

/// Returns the marker for which the key is refused.
async fn refusal(locks: &SetnxLocker) -> Result<Option<Marker>> {
    let error = locks.try_lock(KEY).await.expect_err("the slot is not open");
    ensure!(error.kind() == ErrorKind::Unavailable, "{error}");
    Ok(NotOpen::of(&error).expect("that is why").marker.clone())
}

/// A snapshot may be older than the seal, and would grant what was moved away; a log is not.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_has_no_slot_open() -> Result<()> {
    let redis = Redis::start()?;
    let locks = movable(&redis).await?;
    change(&locks, "", "open 0").await?;
    redis.command(&["SAVE"])?;
    change(&locks, "open 0", SEALED).await?;
    redis.restart()?;
    ensure!(redis.command(&["GET", MARKER])?.text() == "open 0", "the snapshot has the old marker");
    ensure!(refusal(&locks).await?.is_none());
    ensure!(redis.command(&["EXISTS", MARKER])?.as_int() == Some(0));

    let redis = Redis::builder().persistence(Persistence::AofAlways).start()?;
    let locks = movable(&redis).await?;
    change(&locks, "", "open 0").await?;
    redis.restart()?;
    Ok(locks.lock(KEY).await?.release().await?)
}

/// The server keeps its run, its scripts and its connections meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn data_of_an_older_copy_open_no_slot() -> Result<()> {
    for claims in [1, 50] {
        let redis = Redis::start()?;
        let (idle, reader, mover) = (movable(&redis).await?, movable(&redis).await?, movable(&redis).await?);
        change(&mover, "", "open 0").await?;
        idle.lock(KEY).await?.release().await?;
        let copy = Redis::builder().replica_of(redis.port()).start()?;
        copy.command(&["REPLICAOF", "NO", "ONE"])?;
        change(&mover, "open 0", SEALED).await?;
        redis.copy_data_from(&copy)?;
        ensure!(redis.command(&["GET", MARKER])?.text() == "open 0", "it is the old marker");
        // Many go in one request.
        for tried in join_all((0..claims).map(|_| idle.try_lock(KEY))).await {
            let error = tried.expect_err("the slot was sealed");
            ensure!(NotOpen::of(&error).is_some_and(|refusal| refusal.marker.is_none()), "{error}");
        }
        ensure!(store(&reader).marker(slot()).await?.is_none());
    }
    Ok(())
}

/// A restarted server has another order, in which the place that was reached says nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_list_outlives_a_restart() -> Result<()> {
    const HOLDS: usize = 5000;
    let redis = Redis::builder().persistence(Persistence::Aof).config("appendfsync", "no").start()?;
    let fill = "for n = 1, ARGV[1] do redis.call('SET', 'k' .. n, string.rep('a', 32) .. ':7@0') end";
    redis.command(&["EVAL", fill, "0", &HOLDS.to_string()])?;
    let (mut cursor, mut found, mut rounds) = ("0".to_owned(), HashSet::new(), 0);
    while rounds == 0 || cursor != "0" {
        let script = include_str!("../../../lock-redis/scripts/holders.lua");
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

/// Without the last second of its log, a server would grant what was moved away.
#[tokio::test]
async fn a_log_that_may_lose_a_seal_is_warned_of() -> Result<()> {
    log::capture();
    for (persistence, is_warned_of) in [(Persistence::Aof, true), (Persistence::AofAlways, false)] {
        let redis = Redis::builder().persistence(persistence).start()?;
        movable(&redis).await?;
        let warned = log::warnings_containing(&redis.address().to_string()).concat();
        ensure!(warned.contains("appendfsync") == is_warned_of, "{persistence:?}: {warned}");
    }
    Ok(())
}
