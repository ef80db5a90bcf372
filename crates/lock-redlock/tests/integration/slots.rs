//! Slots: what servers agree on, and what they grant meanwhile.

use lock_redlock::{
    FencingToken, Key, RedlockStore,
    lock_core::{
        backend::OwnerId,
        movable::{CopyLabel, Epoch, Marker, MoveId, NotOpen, Slot, SlotHold, SlotStore},
    },
};
use test_cluster::scaled;

use crate::common::{
    Context, Duration, HANG_TIMEOUT, Instant, KEY, Options, Redis, RedlockLocker, Result, Set, becomes,
    brief, ensure, eventually, has_vote, patient, remembers, soon, time,
};

const NAME: &str = "lock:{redslot:df}:orders/42";
const MEMORY: &str = "lock:{redlock}#slots";
const PREPARING: &str = "preparing 1 a 00000000000000aa";
const SEALED: &str = "sealed 0 b 1 00000000000000bb";

fn slot() -> Slot {
    Slot::of(&Key::new(KEY).expect("a key"))
}

fn marker(text: &str) -> Marker {
    text.parse().expect("a marker")
}

fn store(locks: &RedlockLocker) -> &RedlockStore {
    locks.backend().store()
}

fn field(redis: &Redis, what: &str) -> Result<String> {
    Ok(redis.command(&["HGET", MEMORY, &format!("df {what}")])?.text())
}

/// Waits until `redis` has learned `marker`. A change only waits for a majority of the servers.
async fn learned(redis: &Redis, marker: &str) {
    becomes("the server to learn the marker", true, || Ok(field(redis, "learned")?.ends_with(marker))).await;
}

async fn change(locks: &RedlockLocker, from: &str, to: &str) -> Result<()> {
    ensure!(store(locks).change_marker(slot(), Some(&marker(from)), &marker(to)).await?, "it is not {from}");
    Ok(())
}

/// Connects to a set on which the slot of [`KEY`] gets its first marker.
async fn marked(set: &Set, first: &str, options: Options) -> Result<RedlockLocker> {
    let locks = RedlockLocker::connect_movable(set.urls(), options).await?;
    ensure!(store(&locks).change_marker(slot(), None, &marker(first)).await?, "there is a marker already");
    Ok(locks)
}

fn copy() -> SlotHold {
    SlotHold {
        key: Key::new(KEY).expect("a key"),
        owner: OwnerId::parse(&"a".repeat(32)).expect("an owner"),
        token: FencingToken::new(7),
        copy: CopyLabel::parse("copy:a:00000000000000aa"),
    }
}

/// A server that was told of an opening which a majority never agreed on grants alone, and so nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_opens_no_slot() -> Result<()> {
    let set = Set::start(3)?;
    let locks = marked(&set, PREPARING, patient()).await?;
    learned(&set.servers[0], PREPARING).await;
    let ballot = field(&set.servers[0], "promised")?;
    for what in ["df accepted", "df learned"] {
        set.servers[0].command(&["HSET", MEMORY, what, &format!("{ballot} open 0")])?;
    }
    let error = locks.try_lock(KEY).await.err().context("a slot that is not open is granted from")?;
    let refusal = NotOpen::of(&error).with_context(|| format!("{error}"))?;
    ensure!(refusal.marker == Some(marker(PREPARING)));
    becomes("the one vote", Some(0), || Ok(set.servers[0].command(&["EXISTS", NAME])?.as_int())).await;
    Ok(())
}

/// A value that all accepted, and that nobody was told of, counts as what it is once somebody has asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_looks_tells_the_others() -> Result<()> {
    let set = Set::start(3)?;
    let locks = marked(&set, "open 1", patient()).await?;
    for redis in &set.servers {
        redis.command(&["HDEL", MEMORY, "df learned"])?;
    }
    locks.lock(KEY).await?.release().await?;
    let knows = |redis| Ok(field(redis, "learned")?.ends_with(" open 1"));
    becomes("what each knows", vec![true; 3], || set.servers.iter().map(knows).collect()).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_changes_is_made() -> Result<()> {
    let set = Set::start(3)?;
    let one = marked(&set, "open 0", patient()).await?;
    let other = RedlockLocker::connect_movable(set.urls(), patient()).await?;
    let mut from = marker("open 0");
    for number in 0..40 {
        let to = [0, 1].map(|_| marker(&format!("cancelled {number} {}", MoveId::random())));
        let (first, second) = tokio::join!(
            store(&one).change_marker(slot(), Some(&from), &to[0]),
            store(&other).change_marker(slot(), Some(&from), &to[1]),
        );
        let done = [first?, second?];
        ensure!(done[0] != done[1], "{done:?} in round {number}");
        from = to[usize::from(done[1])].clone();
        ensure!(store(&one).marker(slot()).await?.as_ref() == Some(&from));
        ensure!(store(&other).markers().await? == [(slot(), from.clone())]);
    }
    let (first, second) = tokio::join!(store(&one).identity(), store(&other).identity());
    ensure!(first? == second?, "they do not agree on who they are");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_data_gets_the_markers_back() -> Result<()> {
    let set = Set::start(3)?;
    let locks = marked(&set, "open 3", brief()).await?;
    let identity = store(&locks).identity().await?;
    locks.lock(KEY).await?.release().await?;
    // Those who wait are no holds, and what is kept of them cannot be read like one.
    for redis in &set.servers {
        redis.command(&["ZADD", "lock:{redslot:df}#queue:orders/43", "1", "somebody"])?;
    }
    set.servers[0].restart_without_data()?;
    let begun = Instant::now();
    has_vote(&set.servers[0], MEMORY, &locks).await;
    ensure!(begun.elapsed() > scaled(Duration::from_secs(2)), "leases of before may not be over");
    for what in ["promised", "accepted", "learned"] {
        let all = set.servers.iter().map(|redis| field(redis, what)).collect::<Result<Vec<_>>>()?;
        ensure!(all[0] == all[1] && !all[0].is_empty(), "{what}: {all:?}");
    }
    set.servers[1].kill()?;
    // Servers may be left out for a moment that have just come back.
    let granted = eventually("the key", HANG_TIMEOUT.get(), || locks.lock(KEY)).await;
    ensure!(Epoch::of(granted.fencing_token()).number() == 3 && store(&locks).identity().await? == identity);
    Ok(())
}

/// A copy has no lease that could end: a server that may have had it does not vote before it is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_data_waits_for_copies() -> Result<()> {
    let set = Set::start(3)?;
    let locks = marked(&set, PREPARING, brief()).await?;
    // A majority is enough to put it, and the last server may not have heard yet that it may.
    eventually("a copy everywhere", HANG_TIMEOUT.get(), || async {
        ensure!(store(&locks).put_copies(slot(), &marker(PREPARING), &[copy()]).await?);
        for redis in &set.servers {
            ensure!(redis.command(&["EXISTS", NAME])?.as_int() == Some(1));
        }
        Ok(())
    })
    .await;
    change(&locks, PREPARING, "open 1").await?;
    ensure!(!store(&locks).put_copies(slot(), &marker(PREPARING), &[copy()]).await?, "it is open");
    // One server has it alone after the loss.
    set.servers[2].command(&["DEL", NAME])?;
    set.servers[0].restart_without_data()?;
    let begun = Instant::now();
    // Twice as long as the leases of all last.
    while begun.elapsed() < scaled(Duration::from_secs(4)) {
        ensure!(!matches!(locks.try_lock(KEY).await, Ok(Some(_))), "a copy stands before it");
        ensure!(!remembers(&set.servers[0], MEMORY)?);
        time::sleep(Duration::from_millis(50)).await; // why: a bounded poll of a condition
    }
    ensure!(store(&locks).holds(slot(), None).await? == [copy()]);
    store(&locks).drop_copy(slot(), &copy()).await?;
    soon("the key", locks.lock(KEY)).await?.release().await?;
    has_vote(&set.servers[0], MEMORY, &locks).await;
    Ok(())
}

/// What a mover could not delete everywhere costs nobody a vote for longer than the key is free.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_gives_way_to_a_majority() -> Result<()> {
    let set = Set::start(3)?;
    let locks = marked(&set, PREPARING, patient()).await?;
    ensure!(store(&locks).put_copies(slot(), &marker(PREPARING), &[copy()]).await?);
    change(&locks, PREPARING, "open 1").await?;
    ensure!(locks.try_lock(KEY).await?.is_none(), "a copy stands before it");
    for redis in &set.servers[..2] {
        redis.command(&["DEL", NAME])?;
    }
    let guard = locks.lock(KEY).await?;
    let voted = || {
        let value = set.servers[2].command(&["GET", NAME])?.text();
        Ok(value.contains("@1") && !value.contains('='))
    };
    becomes("the last vote", true, voted).await;
    Ok(guard.release().await?)
}

/// Who was away during a seal, and is heard in a census, gives no vote any more that would not be in it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_census_ends_late_votes() -> Result<()> {
    let set = Set::start(3)?;
    let locks = marked(&set, "open 0", patient()).await?;
    learned(&set.servers[2], "open 0").await;
    set.servers[2].kill()?;
    change(&locks, "open 0", SEALED).await?;
    // A claim had this vote before, and needs one more.
    let owner = "b".repeat(32);
    set.servers[0].command(&["SET", NAME, &format!("{owner}:7@0")])?;
    set.servers[2].restart()?;
    ensure!(field(&set.servers[2], "learned")?.ends_with(" open 0"), "it was told while it was away");
    eventually("the server to be heard", HANG_TIMEOUT.get(), || async {
        let holds = store(&locks).holds(slot(), None).await?;
        let is_told = holds.iter().any(|hold| hold.owner.to_string() == owner);
        let may_vote = field(&set.servers[2], "learned")?.ends_with(" open 0");
        assert!(is_told || !may_vote, "a claim that may still win is in no list");
        ensure!(!is_told, "it may have voted for the claim");
        Ok(())
    })
    .await;
    Ok(())
}
