//! Request counts. Concurrent claims are batched into few requests, but succeed or fail individually.

use std::{mem::ManuallyDrop, time::Instant};

use test_cluster::{scaled, timing::TIMED_OUT};

use crate::common::*;

const CLAIMS: usize = 200;

fn keys() -> impl Iterator<Item = String> {
    (0..CLAIMS).map(|number| format!("orders{number}"))
}

async fn lock_all(locks: &ZkLocker) -> Result<Vec<LockGuard>> {
    Ok(try_join_all(keys().map(async |key| locks.lock(&key).await)).await?)
}

async fn release_all(guards: Vec<LockGuard>) -> Result<()> {
    Ok(try_join_all(guards.into_iter().map(LockGuard::release)).await.map(drop)?)
}

/// Runs `work` so that all of its initial requests are sent before any response arrives. Returns its output and the
/// number of committed transactions.
async fn count_transactions<T>(
    zookeeper: &ZooKeeper,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, i64)> {
    let operator = operator(zookeeper).await?;
    let changes = async || {
        let counted = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        anyhow::Ok(operator.create("/counted-", &[], &counted).await?.0.czxid)
    };
    let before = changes().await?;
    let output =
        lock_conformance::run_concurrently(|| zookeeper.pause(), || zookeeper.resume(), work).await??;
    Ok((output, changes().await? - before))
}

/// Starts a server that doesn't remove empty queues, and a client that has recently used all keys.
async fn known_queues() -> Result<(ZooKeeper, ZkLocker)> {
    let zookeeper = ZooKeeper::builder().keeps_containers().start()?;
    let locks = locker(zookeeper.address(), LONG_TTL).await?;
    release_all(lock_all(&locks).await?).await?;
    Ok((zookeeper, locks))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keys_are_batched_and_their_queues_deleted() -> Result<()> {
    let zookeeper = ZooKeeper::builder().keeps_containers().start()?;
    let (locks, other) =
        tokio::try_join!(locker(zookeeper.address(), LONG_TTL), locker(zookeeper.address(), LONG_TTL))?;
    let operator = operator(&zookeeper).await?;
    do_run(&locks, "job", "1").await;
    let token = locks.with_lock("first", async |guard| anyhow::Ok(guard.fencing_token())).await?;
    // This queue is in use when its creator tries to delete it together with the others.
    locks.lock(KEY).await?.release().await?;
    let held = other.lock(KEY).await?;
    let (guards, acquires) = count_transactions(&zookeeper, lock_all(&locks)).await?;
    ensure!(acquires < i64::try_from(CLAIMS / 4)?, "{acquires} transactions to acquire");
    release_all(guards).await?;
    for round in 0..20 {
        locks.lock_all(keys().map(|key| format!("{key}/{round}"))).await?.release().await?;
    }
    let nodes = async |limit: usize| {
        let nodes = operator.list_children("/lock").await?;
        ensure!(nodes.len() <= limit, "{} nodes, such as {}", nodes.len(), nodes[0]);
        Ok(())
    };
    eventually("most queues to be deleted", HANG_TIMEOUT.get(), || nodes(2000)).await;
    locks.close().await;
    eventually("only the held queue and the run history", HANG_TIMEOUT.get(), || nodes(2)).await;
    held.verify().await?;
    ensure!(other.last_run("job").await?.is_some() && other.lock("first").await?.fencing_token() > token);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_locks_cost_few_transactions() -> Result<()> {
    let (zookeeper, locks) = known_queues().await?;
    let limit = i64::try_from(CLAIMS / 4)?;
    let (guards, acquires) = count_transactions(&zookeeper, lock_all(&locks)).await?;
    let ((), releases) = count_transactions(&zookeeper, release_all(guards)).await?;
    ensure!(
        acquires < limit && releases < limit,
        "{acquires} transactions to acquire, {releases} to release"
    );
    // A batch is atomic, so it must create the queues of the new keys.
    let mixed =
        keys().enumerate().map(|(number, key)| if number % 50 == 9 { format!("new{key}") } else { key });
    let mixed = async { Ok(try_join_all(mixed.map(async |key| locks.lock(&key).await)).await?) };
    let (guards, acquires) = count_transactions(&zookeeper, mixed).await?;
    ensure!(acquires < 2 * limit, "{acquires} transactions, with a few new keys");
    release_all(guards).await?;
    // Long keys fill the first session until only half of the locks fit. Each session has its own batches.
    let long =
        try_join_all((0..43).map(async |number| locks.lock(&format!("{number:/>4096}")).await)).await?;
    let mut guards = lock_all(&locks).await?;
    let first = guards.split_off(CLAIMS / 2);
    let second = guards;
    let mixed = first.into_iter().zip(second).flat_map(|(a, b)| [a, b]).collect();
    let ((), releases) = count_transactions(&zookeeper, release_all(mixed)).await?;
    ensure!(releases < 2 * limit, "{releases} transactions, for two sessions");
    release_all(long).await
}

/// The response to a batch contains the tokens, and shows whether a queue has other nodes. Without write permission,
/// both come from reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_acquires_get_correct_tokens_and_detect_holders() -> Result<()> {
    for acl in ["world:anyone:cdrw", "world:anyone:cdr"] {
        let zookeeper = ZooKeeper::builder().keeps_containers().start()?;
        let target = Target::new(&zookeeper.address().to_string())?.with_acl(acl);
        let locks = ZkLocker::connect(target, Options::default().with_ttl(LONG_TTL)).await?;
        for _ in 0..2 {
            release_all(count_transactions(&zookeeper, lock_all(&locks)).await?.0).await?;
        }
        let contender = locker(zookeeper.address(), LONG_TTL).await?;
        let operator = operator(&zookeeper).await?;
        let _held = contender.lock("orders150").await?;
        let attempts =
            async { Ok(try_join_all(keys().map(async |key| locks.try_lock(&key).await.optional())).await?) };
        let (guards, count) = count_transactions(&zookeeper, attempts).await?;
        ensure!(count < i64::try_from(CLAIMS / 4)?, "{count} transactions with {acl}");
        for (key, guard) in keys().zip(guards) {
            assert_eq!(guard.is_none(), key == "orders150", "{key} with {acl}");
            let Some(guard) = guard else { continue };
            let nodes = operator.list_children(&format!("/lock/{key}")).await?;
            let (_, node) = operator.get_data(&format!("/lock/{key}/{}", nodes[0])).await?;
            assert_eq!(guard.fencing_token().get(), u64::try_from(node.czxid)?, "{key} with {acl}");
        }
    }
    Ok(())
}

/// A renewal waits behind all listings in flight. Each reader must still find its own node in the listing that it gets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_claims_share_the_listings_of_a_long_queue() -> Result<()> {
    const LISTING_BYTES: usize = 400_000;
    let (zookeeper, proxy, locks) = proxied(LONG_TTL).await?;
    // One long name makes a listing as large as thousands of readers do.
    let padding = format!("{QUEUE}/{}", "x".repeat(LISTING_BYTES));
    operator(&zookeeper).await?.mkdir(&padding, &persistent()).await?;
    let attempts = async { Ok(try_join_all((0..CLAIMS).map(|_| locks.try_lock_shared(KEY))).await?) };
    let _guards =
        count_transactions(&zookeeper, attempts).await.context("readers don't exclude each other")?;
    let listings = usize::try_from(proxy.bytes(ToClient))? / LISTING_BYTES;
    ensure!(listings < CLAIMS / 4, "{listings} listings for {CLAIMS} claims");
    Ok(())
}

/// The old session's connection stays open, and its responses arrive when nothing drives it anymore.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batching_continues_after_a_system_suspend() -> Result<()> {
    let ttl = scaled(Duration::from_secs(6));
    let (zookeeper, _other) = known_queues().await?;
    let proxy = Proxy::start(zookeeper.address())?;
    // A runtime must not be dropped in async code, even if the test fails.
    let background = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let background = ManuallyDrop::new(background);
    let locks = with_background(background.handle().clone(), locker(proxy.address(), ttl)).await?;
    release_all(lock_all(&locks).await?).await?;
    let lost = locks.lock(KEY).await?;
    proxy.set(ToClient, Stall);
    let mut locked = pin!(lock_all(&locks));
    // why: the batches are sent in the background, and no response arrives
    ensure!(time::timeout(scaled(Duration::from_millis(200)), &mut locked).await.is_err());
    // why: blocking the thread simulates a suspended machine
    background.spawn(async move { thread::sleep(2 * ttl) });
    ensure!(locked.await.is_err(), "no response arrives");
    lost.lost().await;
    proxy.set(ToClient, Pass);
    for key in keys().take(20) {
        lock(&locks, &key).await.release().await?;
    }
    ensure!(!lost.is_held(), "the session of the lost lock was not closed until now");
    Ok(())
}

/// Returns the number of requests that the server has received on the only connection with a session.
fn requests_received(zookeeper: &ZooKeeper) -> Result<u64> {
    let response = zookeeper.command("cons")?;
    let mut sessions = response.lines().filter(|line| line.contains("sid="));
    let session = sessions.next().context("no session")?;
    let other = sessions.next();
    ensure!(other.is_none(), "more than one session: {response}");
    let received = session.split_once("recved=").and_then(|(_, rest)| rest.split(',').next());
    Ok(received.context("no count")?.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_is_two_pipelined_requests() -> Result<()> {
    let (zookeeper, proxy, locks) = proxied(LONG_TTL).await?;
    let received = || requests_received(&zookeeper);
    create_permanent_queue(&operator(&zookeeper).await?).await?;
    becomes("the operator to be gone", true, || Ok(received().is_ok())).await;
    // A lock that is held for more than a moment is watched, which costs another request. That can happen on a busy
    // machine, so use the minimum.
    let mut cheapest = (u64::MAX, u64::MAX);
    for _ in 0..10 {
        let before = received()?;
        let guard = locks.lock(KEY).await?;
        let acquired = received()?;
        guard.release().await?;
        cheapest = cheapest.min((acquired - before, received()? - acquired));
    }
    assert_eq!(cheapest, (2, 1), "the requests of an acquire and of a release");
    let delay = scaled(Duration::from_millis(300));
    proxy.set(ToServer, Delay(delay));
    let mut fastest = Duration::MAX;
    for _ in 0..5 {
        let start = Instant::now();
        let guard = locks.lock(KEY).await?;
        fastest = fastest.min(start.elapsed());
        guard.release().await?;
    }
    ensure!(fastest < 2 * delay, "{TIMED_OUT} the acquire took as long as two round trips");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_sends_no_request_during_a_handoff() -> Result<()> {
    let (zookeeper, proxy, waiter) = proxied(LONG_TTL).await?;
    let holder = locker(zookeeper.address(), LONG_TTL).await?;
    create_permanent_queue(&operator(&zookeeper).await?).await?;
    let mut fewest = u64::MAX;
    for _ in 0..5 {
        let guard = holder.lock(KEY).await?;
        let waiting = wait(&waiter, KEY);
        wait_for_watches(&zookeeper, 2).await;
        let before = proxy.chunks(ToServer);
        guard.release().await?;
        let guard = served(waiting).await;
        // The client may have sent a ping in between.
        fewest = fewest.min(proxy.chunks(ToServer) - before);
        guard.release().await?;
    }
    assert_eq!(fewest, 0, "requests of the waiter during a handoff");
    Ok(())
}
