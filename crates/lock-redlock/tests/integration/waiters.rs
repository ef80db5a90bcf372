//! The order of waiters, their notifications, and waiters that have crashed.

use lock_core::{Evict, backend::with_background, inspect::Identity};
use tokio::runtime::{self, Runtime};

use crate::{
    common::*,
    data_loss::{set_counter, tomorrow},
};

/// Starts a waiter that never releases the lock. It runs entirely on its own runtime, so shutting that down simulates a
/// killed process.
fn spawn_killable_waiter(cluster: &Cluster, options: Options) -> Result<Runtime> {
    let process = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let urls: Vec<_> = cluster.servers.iter().map(Redis::url).collect();
    let wait =
        async move { RedlockLocker::connect(urls, options).await?.lock(KEY).await.map(std::mem::forget) };
    process.spawn(with_background(process.handle().clone(), wait));
    Ok(process)
}

/// If the holder crashes, no release reserves the key. All waiters then retry when its lease expires, in any order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_are_served_in_arrival_order() -> Result<()> {
    for holder_crashes in [false, true] {
        let cluster = Cluster::start(5)?;
        let (process, guard) = if holder_crashes {
            (Some(spawn_killable_waiter(&cluster, short_ttl())?), None)
        } else {
            (None, Some(cluster.direct_locker().await?.lock(KEY).await?))
        };
        cluster.wait_for_votes(5).await;
        let mut waiters = Vec::new();
        for position in 1..=5 {
            waiters.push(wait(&*cluster.direct_locker().await?, KEY));
            cluster.wait_for_queue_len(position).await;
        }
        // Only crash the holder once all waiters are queued, because the first one gets the key when the lease expires.
        process.into_iter().for_each(Runtime::shutdown_background);
        if let Some(guard) = guard {
            guard.release().await?;
        }
        while !waiters.is_empty() {
            let guard = served(waiters.remove(0)).await;
            ensure!(!waiters.iter().any(|waiter| waiter.is_finished()), "a later waiter finished first");
            guard.release().await?;
        }
        cluster.wait_until_empty().await;
    }
    Ok(())
}

/// The waiters behind the first one are not notified and send no requests, no matter how many there are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_next_waiter_is_notified() -> Result<()> {
    let cluster = Cluster::start(5)?;
    let guard = cluster.direct_locker().await?.lock(KEY).await?;
    let next = wait(&*cluster.direct_locker().await?, KEY);
    cluster.wait_for_queue_len(1).await;
    let mut others = Vec::new();
    for position in 2..=6 {
        others.push(wait(&*cluster.locker(long_ttl()).await?, KEY));
        cluster.wait_for_queue_len(position).await;
    }
    // Waiters only need subscriptions on a majority, so wait for the remaining ones.
    cluster.wait_for_subscribers(6).await;
    let before = cluster.requests();
    guard.release().await?;
    let guard = served(next).await;
    ensure!(cluster.requests() == before, "{:?} requests, before {before:?}", cluster.requests());
    guard.release().await?;
    for waiter in others {
        served(waiter).await.release().await?;
    }
    cluster.wait_until_empty().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_waiters_are_skipped() -> Result<()> {
    const GONE: i64 = 80;
    let cluster = Cluster::start(3)?;
    let guard = cluster.direct_locker().await?.lock(KEY).await?;
    let gone: Vec<_> =
        iter::repeat_with(|| spawn_killable_waiter(&cluster, long_ttl())).take(20).collect::<Result<_>>()?;
    cluster.wait_for_queue_len(20).await;
    gone.into_iter().for_each(Runtime::shutdown_background);
    cluster.wait_for_subscribers(0).await;
    // Waiting out a reservation for each of these would exceed the test's timeout.
    for redis in &cluster.servers {
        let last = redis.command(&["ZRANGE", QUEUE, "-1", "-1", "WITHSCORES"])?.texts();
        for position in 20..GONE {
            let waiter = format!("{position:032x}{}", &last[0][32..]);
            redis.command(&["ZADD", QUEUE, &last[1], &waiter])?;
        }
    }
    let waiter = wait(&*cluster.direct_locker().await?, KEY);
    cluster.wait_for_queue_len(GONE + 1).await;
    guard.release().await?;
    served(waiter).await.release().await?;
    cluster.wait_until_empty().await;
    Ok(())
}

/// The next waiter has crashed, and the holder never gets the response that the key was reserved for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_release_response_does_not_stall_the_queue() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let guard = cluster.locker(long_ttl()).await?.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    let waiter = wait(&*cluster.direct_locker().await?, KEY);
    cluster.wait_for_queue_len(1).await;
    cluster.wait_for_subscribers(1).await;
    cluster.command_all(&["ZADD", QUEUE, "1", &format!("{:032x}?", 1)])?;
    cluster.proxies.iter().for_each(Proxy::drop_next_reply);
    assert_rejected(guard.release().await, ErrorKind::Unavailable, "");
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_eviction_skips_a_dead_waiter() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(long_ttl()).await?;
    // Loads the script that the eviction runs.
    cycle(&locks).await?;
    cluster.wait_for_votes(0).await;
    let _guard = locks.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    let holder = locks.holder(KEY).await?.context("the key is locked")?;
    let waiter = wait(&*cluster.direct_locker().await?, KEY);
    cluster.wait_for_queue_len(1).await;
    cluster.wait_for_subscribers(1).await;
    cluster.command_all(&["ZADD", QUEUE, "1", &format!("{:032x}?", 1)])?;
    cluster.set_behaviour(0..3, ToClient, Stall);
    tokio::select! {
        evicted = locks.evict(&holder, Evict::AtOnce, Identity::here("operator")) => panic!("{evicted:?}"),
        () = cluster.wait_for_votes(0) => {}
    }
    cluster.set_behaviour(0..3, ToClient, Pass);
    Ok(served(waiter).await.release().await?)
}

/// Makes `servers` reserve the key, by queueing waiters that can't be notified and never poll.
fn reserve(servers: &[Redis]) -> Result<()> {
    for redis in servers {
        for position in 1..=100 {
            redis.command(&["ZADD", QUEUE, &position.to_string(), &format!("{position:032x}?")])?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_lock_does_not_overtake_the_next_waiter() -> Result<()> {
    let cluster = Cluster::start(5)?;
    let locks = cluster.direct_locker().await?;
    reserve(&cluster.servers[..3])?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_none(), "the key is reserved on a majority");
    cluster.wait_for_votes(0).await;
    cluster.command_all(&["DEL", QUEUE])?;
    reserve(&cluster.servers[..2])?;
    let guard = locks.try_lock(KEY).await.optional()?;
    cluster.wait_for_votes(5).await;
    // With a leftover reservation, the release would assume that its waiter was notified or has missed its turn.
    let first = cluster.servers[0].command(&["ZRANGE", QUEUE, "0", "0"])?.texts().concat();
    ensure!(!first.starts_with('~'), "the key is still reserved where the holder has the vote");
    Ok(guard.expect("a minority of reservations can't block the key").release().await?)
}

/// A waiter proceeds once it has subscribed on a majority, but those servers may fail later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_also_subscribes_on_a_slow_server() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let _guard = cluster.direct_locker().await?.lock(KEY).await?;
    let locks = cluster.locker(long_ttl().with_request_timeout(Duration::from_secs(600))).await?;
    cluster.wait_for_votes(3).await;
    cluster.set_behaviour(0..1, ToClient, Stall);
    let waiter = wait(&locks, KEY);
    becomes("the queue length", Some(1), || Ok(cluster.servers[1].command(&["ZCARD", QUEUE])?.as_int()))
        .await;
    cluster.wait_until_idle().await;
    cluster.set_behaviour(0..1, ToClient, Pass);
    cluster.wait_for_subscribers(1).await;
    // Without a queue, the cleanup of the waiter's first attempt can't make the other servers notify it.
    cluster.command_all(&["DEL", NAME, QUEUE])?;
    let channel = cluster.servers[0].command(&["PUBSUB", "CHANNELS"])?.texts().concat();
    cluster.servers[0].command(&["PUBLISH", &channel, NAME])?;
    Ok(served(waiter).await.release().await?)
}

/// The waiter can't subscribe on server 0, server 1 has lost the lock, and the release doesn't reach server 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_polls_if_only_one_server_can_notify_it() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = RedlockLocker::connect(cluster.servers.iter().map(Redis::url), short_timeouts()).await?;
    let guard = cluster.locker(long_ttl()).await?.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    cluster.servers[0].command(&["ACL", "SETUSER", "default", "-subscribe"])?;
    // A locker's first waiter makes it subscribe, and sends two acquires.
    let first = wait(&locks, KEY);
    cluster.wait_for_queue_len(1).await;
    first.abort();
    cluster.wait_for_queue_len(0).await;
    cluster.servers[1].command(&["DEL", NAME])?;
    set_counter(&cluster.servers[1], tomorrow()?)?;
    let waiter = wait(&locks, KEY);
    for redis in [&cluster.servers[0], &cluster.servers[2]] {
        becomes("the queue length", Some(1), || Ok(redis.command(&["ZCARD", QUEUE])?.as_int())).await;
    }
    cluster.set_behaviour(2..3, ToServer, Stall);
    drop(guard);
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_polls_after_it_loses_its_subscriptions() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let guard = cluster.direct_locker().await?.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    let waiter = wait(&*cluster.locker(long_ttl()).await?, KEY);
    cluster.wait_for_queue_len(1).await;
    cluster.wait_for_subscribers(1).await;
    cluster.wait_until_idle().await;
    let before = cluster.requests()[0];
    cluster.proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    cluster.command_all(&["CLIENT", "KILL", "TYPE", "pubsub"])?;
    // Each lost subscription also triggers a request, which could find the key free without any polling.
    becomes("repeated polls", true, || Ok(cluster.requests()[0] >= before + 8)).await;
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}

/// A waiter that can't subscribe at first polls, but only until it can.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polling_waiter_switches_to_notifications() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let guard = cluster.direct_locker().await?.lock(KEY).await?;
    let locks = cluster.locker(long_ttl()).await?;
    cluster.proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    let waiter = wait(&locks, KEY);
    cluster.wait_for_queue_len(1).await;
    cluster.proxies.iter().for_each(|proxy| proxy.reject_connections(false));
    let has_channel = |response: &test_cluster::resp::Value| response.texts().concat().contains("lock:#");
    becomes("queue members with a channel", vec![true; 3], || {
        Ok(cluster.command_all(&["ZRANGE", QUEUE, "0", "-1"])?.iter().map(has_channel).collect())
    })
    .await;
    cluster.wait_for_queue_len(1).await;
    guard.release().await?;
    served(waiter).await.release().await?;
    cluster.wait_until_empty().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_without_permissions_fails_or_polls() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let guard = cluster.direct_locker().await?.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    let urls = cluster.with_user(&["-@sortedset"])?;
    let waiter = RedlockLocker::connect(urls, short_ttl()).await?;
    ensure!(waiter.try_lock(KEY).await.optional()?.is_none(), "a held lock was acquired");
    // This waiter can't join the queue, so it would never be notified of a release.
    assert_rejected(soon("the rejection", waiter.lock(KEY)).await, ErrorKind::Auth, "to run Z");
    guard.release().await?;
    waiter.lock(KEY).await?.release().await?;
    cluster.wait_until_empty().await;

    let urls = cluster.with_user(&["resetchannels"])?;
    let guard = RedlockLocker::connect(&urls, long_ttl()).await?.lock(KEY).await?;
    let waiter = wait(&*RedlockLocker::connect(&urls, long_ttl()).await?, KEY);
    cluster.wait_for_queue_len(1).await;
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}

/// A waiter of the same locker sends the release together with its own acquire, which can take much longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_does_not_wait_for_the_next_acquire() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let locks = cluster.locker(long_ttl().with_request_timeout(Duration::from_secs(600))).await?;
    let guard = locks.lock(KEY).await?;
    cluster.wait_for_votes(3).await;
    let waiter = wait(&locks, KEY);
    cluster.wait_for_queue_len(1).await;
    cluster.wait_for_subscribers(1).await;
    cluster.wait_until_idle().await;
    // A server without its metadata can release but can't vote, so only the acquire needs the stalled server.
    cluster.servers[1].command(&["DEL", METADATA])?;
    cluster.set_behaviour(0..1, ToServer, Stall);
    soon("the release", guard.release()).await?;
    ensure!(!waiter.is_finished(), "the waiter has only one vote");
    cluster.set_behaviour(0..1, ToServer, Pass);
    Ok(served(waiter).await.release().await?)
}

/// The waiters last saw a lease of an hour, and then a holder with a short TTL crashes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_detects_a_shorter_lease() -> Result<()> {
    for first_gives_up in [false, true] {
        let cluster = Cluster::start(3)?;
        let guard = cluster.direct_locker().await?.lock(KEY).await?;
        cluster.wait_for_votes(3).await;
        let crashing: Runtime = spawn_killable_waiter(&cluster, short_ttl())?;
        cluster.wait_for_queue_len(1).await;
        let first = wait(&*cluster.locker(long_ttl()).await?, KEY);
        cluster.wait_for_queue_len(2).await;
        let second = wait(&*cluster.locker(long_ttl()).await?, KEY);
        cluster.wait_for_queue_len(3).await;
        cluster.wait_for_subscribers(3).await;
        cluster.wait_until_idle().await;
        guard.release().await?;
        cluster.wait_for_queue_len(2).await;
        if first_gives_up {
            first.abort();
            cluster.wait_for_queue_len(1).await;
        }
        crashing.shutdown_background();
        served(if first_gives_up { second } else { first }).await.release().await?;
    }
    Ok(())
}
