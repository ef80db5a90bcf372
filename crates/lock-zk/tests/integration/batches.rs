//! Many claims at once go in few requests, and fail or succeed each by itself; and what each step costs.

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

/// Does `work`, of which all first requests come before any answer. Returns how many changes the servers agreed on.
async fn votes<T>(zookeeper: &ZooKeeper, work: impl Future<Output = Result<T>>) -> Result<(T, i64)> {
    let operator = operator(zookeeper).await?;
    let changes = async || {
        let counted = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        anyhow::Ok(operator.create("/counted-", &[], &counted).await?.0.czxid)
    };
    let before = changes().await?;
    let done =
        lock_conformance::run_concurrently(|| zookeeper.pause(), || zookeeper.resume(), work).await??;
    Ok((done, changes().await? - before))
}

/// Starts a server that keeps the queues of all keys, and a client that has used them lately.
async fn known_queues() -> Result<(ZooKeeper, ZkLocker)> {
    let zookeeper = ZooKeeper::builder().keeps_containers().start()?;
    let locks = locker(zookeeper.address(), LONG).await?;
    release_all(lock_all(&locks).await?).await?;
    Ok((zookeeper, locks))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_locks_cost_few_votes() -> Result<()> {
    let (zookeeper, locks) = known_queues().await?;
    let most = i64::try_from(CLAIMS / 4)?;
    let (guards, acquires) = votes(&zookeeper, lock_all(&locks)).await?;
    let ((), releases) = votes(&zookeeper, release_all(guards)).await?;
    ensure!(acquires < most && releases < most, "{acquires} votes to acquire, {releases} to release");
    // The servers make all nodes of a request or none, and a new key has no queue yet.
    let mixed =
        keys().enumerate().map(|(number, key)| if number % 50 == 9 { format!("new{key}") } else { key });
    let mixed = async { Ok(try_join_all(mixed.map(async |key| locks.lock(&key).await)).await?) };
    let (guards, acquires) = votes(&zookeeper, mixed).await?;
    ensure!(acquires < 2 * most, "{acquires} votes, with a few new keys");
    release_all(guards).await?;
    // Long keys fill the first session but for the room of half of the locks. Each session has its own batches.
    let long =
        try_join_all((0..43).map(async |number| locks.lock(&format!("{number:/>4096}")).await)).await?;
    let mut guards = lock_all(&locks).await?;
    let (first, second) = (guards.split_off(CLAIMS / 2), guards);
    let mixed = first.into_iter().zip(second).flat_map(|(one, other)| [one, other]).collect();
    let ((), releases) = votes(&zookeeper, release_all(mixed)).await?;
    ensure!(releases < 2 * most, "{releases} votes, for two sessions");
    release_all(long).await
}

/// The answer to a batch tells tokens and whether a claim is alone. Without the right to write, reads tell both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_tells_tokens_and_rivals() -> Result<()> {
    for rights in ["world:anyone:cdrw", "world:anyone:cdr"] {
        let zookeeper = ZooKeeper::builder().keeps_containers().start()?;
        let target = Target::new(&zookeeper.address().to_string())?.with_acl(rights);
        let locks = ZkLocker::connect(target, Options::default().with_ttl(LONG)).await?;
        for _ in 0..2 {
            release_all(votes(&zookeeper, lock_all(&locks)).await?.0).await?;
        }
        let (rival, operator) = (locker(zookeeper.address(), LONG).await?, operator(&zookeeper).await?);
        let _held = rival.lock("orders150").await?;
        let tries = async { Ok(try_join_all(keys().map(async |key| locks.try_lock(&key).await)).await?) };
        let (tried, count) = votes(&zookeeper, tries).await?;
        ensure!(count < i64::try_from(CLAIMS / 4)?, "{count} votes with {rights}");
        for (key, guard) in keys().zip(tried) {
            assert_eq!(guard.is_none(), key == "orders150", "{key} with {rights}");
            let Some(guard) = guard else { continue };
            let nodes = operator.list_children(&format!("/lock/{key}")).await?;
            let (_, node) = operator.get_data(&format!("/lock/{key}/{}", nodes[0])).await?;
            assert_eq!(guard.fencing_token().get(), u64::try_from(node.czxid)?, "{key} with {rights}");
        }
    }
    Ok(())
}

/// The connection of the old session stands, and the answers to what was sent over it come when nobody hears them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_go_on_after_a_sleep() -> Result<()> {
    let ttl = scaled(Duration::from_secs(6));
    let (zookeeper, _other) = known_queues().await?;
    let proxy = Proxy::start(zookeeper.address())?;
    // A runtime must not be dropped here, also if the test fails.
    let apart = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let apart = ManuallyDrop::new(apart);
    let locks = with_background(apart.handle().clone(), locker(proxy.address(), ttl)).await?;
    release_all(lock_all(&locks).await?).await?;
    let lost = locks.lock(KEY).await?;
    proxy.set(ToClient, Stall);
    let mut locked = pin!(lock_all(&locks));
    // why: the batches are sent in the background, and no answer comes
    ensure!(time::timeout(scaled(Duration::from_millis(200)), &mut locked).await.is_err());
    // why: the thread stands still as that of a machine that sleeps
    apart.spawn(async move { thread::sleep(2 * ttl) });
    ensure!(locked.await.is_err(), "no answer comes");
    lost.lost().await;
    proxy.set(ToClient, Pass);
    for key in keys().take(20) {
        lock(&locks, &key).await.release().await?;
    }
    ensure!(!lost.is_held(), "the session of the lost lock was not closed until now");
    Ok(())
}

/// How many requests the server has received over the one connection that has a session.
fn received_of_the_only_session(zookeeper: &ZooKeeper) -> Result<u64> {
    let answer = zookeeper.command("cons")?;
    let mut sessions = answer.lines().filter(|line| line.contains("sid="));
    let (session, other) = (sessions.next().context("no session")?, sessions.next());
    ensure!(other.is_none(), "more than one session: {answer}");
    let received = session.split_once("recved=").and_then(|(_, rest)| rest.split(',').next());
    Ok(received.context("no count")?.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquire_is_two_requests_at_once() -> Result<()> {
    let (zookeeper, proxy, locks) = proxied(LONG).await?;
    let received = || received_of_the_only_session(&zookeeper);
    keep_queue(&operator(&zookeeper).await?).await?;
    becomes("the operator to be gone", true, || Ok(received().is_ok())).await;
    // A hold that is older than a moment is watched, which is one request more; on a busy machine some are so old.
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
    ensure!(fastest < 2 * delay, "{TIMED_OUT} two round trips take so long");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_asks_nothing_at_its_turn() -> Result<()> {
    let (zookeeper, proxy, waiter) = proxied(LONG).await?;
    let holder = locker(zookeeper.address(), LONG).await?;
    keep_queue(&operator(&zookeeper).await?).await?;
    let mut fewest = u64::MAX;
    for _ in 0..5 {
        let guard = holder.lock(KEY).await?;
        let waiting = wait(&waiter, KEY);
        watches(&zookeeper, 2).await;
        let before = proxy.chunks(ToServer);
        guard.release().await?;
        let guard = served(waiting).await;
        // A ping of the client may have come between.
        fewest = fewest.min(proxy.chunks(ToServer) - before);
        guard.release().await?;
    }
    assert_eq!(fewest, 0, "requests of the waiter at a hand-over");
    Ok(())
}
