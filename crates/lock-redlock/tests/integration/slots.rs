//! Shard slots: how the servers agree on markers, and which locks they grant during a migration.

use lock_core::backend::LockerContext;
use lock_redlock::{
    FencingToken, Key, OptionalExt, RedlockStore,
    lock_core::{
        backend::OwnerId,
        movable::{CopyLabel, Epoch, Marker, MoveId, NotOpen, Slot, SlotHold, SlotStore},
    },
};
use test_cluster::scaled;

use crate::common::{
    Cluster, Context, Duration, HANG_TIMEOUT, Instant, KEY, Options, Redis, RedlockLocker, Result, becomes,
    can_vote, ensure, eventually, short_timeouts, short_ttl, soon, time, wait_for_recovery,
};

const NAME: &str = "lock:{redslot:df}:orders/42";
const METADATA: &str = "lock:{redlock}#slots";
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

fn field(redis: &Redis, name: &str) -> Result<String> {
    Ok(redis.command(&["HGET", METADATA, &format!("df {name}")])?.text())
}

/// Waits until `redis` has learned `marker`. A change only waits for a majority of the servers.
async fn wait_until_learned(redis: &Redis, marker: &str) {
    becomes("the server to learn the marker", true, || Ok(field(redis, "learned")?.ends_with(marker))).await;
}

async fn change(locks: &RedlockLocker, from: &str, to: &str) -> Result<()> {
    ensure!(
        store(locks).change_marker(slot(), Some(&marker(from)), &marker(to)).await?,
        "the marker is not {from}"
    );
    Ok(())
}

/// Connects to the cluster, and sets the first marker for the slot of [`KEY`].
async fn connect_with_marker(cluster: &Cluster, first: &str, options: Options) -> Result<RedlockLocker> {
    let context = LockerContext::new(&options);
    let locks = RedlockLocker::connect_movable(cluster.urls(), options, context).await?;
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

/// One server considers the slot open, although no majority agreed to that. Its vote is not enough for a lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_cannot_open_a_slot() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = connect_with_marker(&cluster, PREPARING, short_timeouts()).await?;
    wait_until_learned(&cluster.servers[0], PREPARING).await;
    let ballot = field(&cluster.servers[0], "promised")?;
    for name in ["df accepted", "df learned"] {
        cluster.servers[0].command(&["HSET", METADATA, name, &format!("{ballot} open 0")])?;
    }
    let error = locks.try_lock(KEY).await.optional().err().context("a closed slot granted a lock")?;
    let not_open = NotOpen::of(&error).with_context(|| format!("{error}"))?;
    ensure!(not_open.marker == Some(marker(PREPARING)));
    becomes("the one vote", Some(0), || Ok(cluster.servers[0].command(&["EXISTS", NAME])?.as_int())).await;
    Ok(())
}

/// All servers have accepted a marker, but none has learned it. It takes effect once a client reads it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_a_marker_updates_lagging_servers() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = connect_with_marker(&cluster, "open 1", short_timeouts()).await?;
    for redis in &cluster.servers {
        redis.command(&["HDEL", METADATA, "df learned"])?;
    }
    locks.lock(KEY).await?.release().await?;
    let has_learned = |redis| Ok(field(redis, "learned")?.ends_with(" open 1"));
    becomes("all servers to learn the marker", vec![true; 3], || {
        cluster.servers.iter().map(has_learned).collect()
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_concurrent_marker_change_succeeds() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = connect_with_marker(&cluster, "open 0", short_timeouts()).await?;
    let context = LockerContext::new(&short_timeouts());
    let other = RedlockLocker::connect_movable(cluster.urls(), short_timeouts(), context).await?;
    let mut from = marker("open 0");
    for number in 0..40 {
        let to = [0, 1].map(|_| marker(&format!("cancelled {number} {}", MoveId::random())));
        let (first, second) = tokio::join!(
            store(&locks).change_marker(slot(), Some(&from), &to[0]),
            store(&other).change_marker(slot(), Some(&from), &to[1]),
        );
        let done = [first?, second?];
        ensure!(done[0] != done[1], "{done:?} in round {number}");
        from = to[usize::from(done[1])].clone();
        ensure!(store(&locks).marker(slot()).await?.as_ref() == Some(&from));
        ensure!(store(&other).markers().await? == [(slot(), from.clone())]);
    }
    let (first, second) = tokio::join!(store(&locks).identity(), store(&other).identity());
    ensure!(first? == second?, "the clients read different cluster identities");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_data_gets_the_markers_back() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = connect_with_marker(&cluster, "open 3", short_ttl()).await?;
    let identity = store(&locks).identity().await?;
    locks.lock(KEY).await?.release().await?;
    // Recovery must not try to parse a queue as a lock.
    for redis in &cluster.servers {
        redis.command(&["ZADD", "lock:{redslot:df}#queue:orders/43", "1", "somebody"])?;
    }
    cluster.servers[0].restart_without_data()?;
    let started = Instant::now();
    wait_for_recovery(&cluster.servers[0], METADATA, &locks).await;
    ensure!(started.elapsed() > scaled(Duration::from_secs(2)), "earlier leases may not have expired");
    for name in ["promised", "accepted", "learned"] {
        let all = cluster.servers.iter().map(|redis| field(redis, name)).collect::<Result<Vec<_>>>()?;
        ensure!(all[0] == all[1] && !all[0].is_empty(), "{name}: {all:?}");
    }
    cluster.servers[1].kill()?;
    // A server that has just restarted may still be skipped for a moment.
    let granted = eventually("the key", HANG_TIMEOUT.get(), || locks.lock(KEY)).await;
    ensure!(Epoch::of(granted.fencing_token()).number() == 3 && store(&locks).identity().await? == identity);
    Ok(())
}

/// A copied lock never expires, so a server that may have had it can't vote until the copy is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_data_waits_for_copies() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = connect_with_marker(&cluster, PREPARING, short_ttl()).await?;
    // Storing a copy only needs a majority, and the last server may not have learned the marker yet.
    eventually("a copy everywhere", HANG_TIMEOUT.get(), || async {
        ensure!(store(&locks).put_copies(slot(), &marker(PREPARING), &[copy()]).await?);
        for redis in &cluster.servers {
            ensure!(redis.command(&["EXISTS", NAME])?.as_int() == Some(1));
        }
        Ok(())
    })
    .await;
    change(&locks, PREPARING, "open 1").await?;
    ensure!(
        !store(&locks).put_copies(slot(), &marker(PREPARING), &[copy()]).await?,
        "an open slot accepted a copy"
    );
    // After the data loss, only one server has the copy.
    cluster.servers[2].command(&["DEL", NAME])?;
    cluster.servers[0].restart_without_data()?;
    let started = Instant::now();
    // This is twice the longest TTL.
    while started.elapsed() < scaled(Duration::from_secs(4)) {
        ensure!(!matches!(locks.try_lock(KEY).await.optional(), Ok(Some(_))), "the copy must block the key");
        ensure!(!can_vote(&cluster.servers[0], METADATA)?);
        time::sleep(Duration::from_millis(50)).await; // why: a bounded poll of a condition
    }
    ensure!(store(&locks).holds(slot(), None).await? == [copy()]);
    store(&locks).drop_copy(slot(), &copy()).await?;
    soon("the key", locks.lock(KEY)).await?.release().await?;
    wait_for_recovery(&cluster.servers[0], METADATA, &locks).await;
    Ok(())
}

/// A copy that the mover couldn't delete everywhere only blocks a server's vote until another claim has a majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_overwrites_a_leftover_copy() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = connect_with_marker(&cluster, PREPARING, short_timeouts()).await?;
    ensure!(store(&locks).put_copies(slot(), &marker(PREPARING), &[copy()]).await?);
    change(&locks, PREPARING, "open 1").await?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_none(), "the copy must block the key");
    for redis in &cluster.servers[..2] {
        redis.command(&["DEL", NAME])?;
    }
    let guard = locks.lock(KEY).await?;
    let voted = || {
        let value = cluster.servers[2].command(&["GET", NAME])?.text();
        Ok(value.contains("@1") && !value.contains('='))
    };
    becomes("the last vote", true, voted).await;
    Ok(guard.release().await?)
}

/// A server missed the sealing of a slot. Once it responds to a scan, it must grant no vote that the scan has missed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_of_a_sealed_slot_prevents_delayed_votes() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = connect_with_marker(&cluster, "open 0", short_timeouts()).await?;
    wait_until_learned(&cluster.servers[2], "open 0").await;
    cluster.servers[2].kill()?;
    change(&locks, "open 0", SEALED).await?;
    // A claim got this vote before the slot was sealed, and needs one more.
    let owner = "b".repeat(32);
    cluster.servers[0].command(&["SET", NAME, &format!("{owner}:7@0")])?;
    cluster.servers[2].restart()?;
    ensure!(
        field(&cluster.servers[2], "learned")?.ends_with(" open 0"),
        "the server learned the marker while it was down"
    );
    eventually("the scan to include the server", HANG_TIMEOUT.get(), || async {
        let holds = store(&locks).holds(slot(), None).await?;
        let is_listed = holds.iter().any(|hold| hold.owner.to_string() == owner);
        let may_vote = field(&cluster.servers[2], "learned")?.ends_with(" open 0");
        assert!(is_listed || !may_vote, "a claim that may still win was not listed");
        ensure!(!is_listed, "the scan did not include the restarted server");
        Ok(())
    })
    .await;
    Ok(())
}
