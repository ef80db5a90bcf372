//! The queue on the server: ordering, notifications, dead waiters and expiry.

use std::{collections::HashSet, iter};

use lock_core::{Evict, backend::with_background, inspect::Identity};
use tokio::{
    runtime::{self, Runtime},
    sync::mpsc,
    task::unconstrained,
};
use tokio_test::task;

use crate::common::*;

/// Runs a waiter and its background tasks in their own runtime. Shutting that down simulates a killed process.
fn spawn_killable_waiter(redis: &Redis, options: Options) -> Result<Runtime> {
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let url = redis.url();
    let wait = async move { SetnxLocker::connect(url, options).await?.lock(KEY).await.map(std::mem::forget) };
    runtime.spawn(with_background(runtime.handle().clone(), wait));
    Ok(runtime)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_take_turns_however_many_waiters_they_have() -> Result<()> {
    let redis = Redis::start()?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let (sender, mut order) = mpsc::unbounded_channel();
    let spawn_waiter = |name: &'static str, locks: &SetnxLocker| {
        let locks = locks.clone();
        let sender = sender.clone();
        tokio::spawn(async move { sender.send((name, locks.lock(KEY).await)) })
    };
    // The queue suffix identifies the client, whichever of its waiters came first.
    let clients = || -> Result<usize> {
        let waiters = redis.command(&["ZRANGE", QUEUE, "0", "-1"])?.texts();
        Ok(waiters.iter().map(|waiter| waiter[32..].to_owned()).collect::<HashSet<_>>().len())
    };
    let many = connect(redis.address(), long_ttl()).await?;
    let one = connect(redis.address(), long_ttl()).await?;
    for _ in 0..3 {
        spawn_waiter("many", &many);
    }
    becomes("the number of queued clients", 1, clients).await;
    spawn_waiter("one", &one);
    becomes("the number of queued clients", 2, clients).await;
    guard.release().await?;
    for expected in ["many", "one", "many", "many"] {
        let (name, guard) = soon("the next acquire", order.recv()).await.context("there are more waiters")?;
        ensure!(name == expected, "expected {expected}, got {name}");
        guard?.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_waiters_are_skipped_without_delay() -> Result<()> {
    const DEAD: i64 = 80;
    let redis = Redis::start()?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let runtimes: Vec<_> =
        iter::repeat_with(|| spawn_killable_waiter(&redis, long_ttl())).take(20).collect::<Result<_>>()?;
    wait_for_queue_len(&redis, 20).await;
    runtimes.into_iter().for_each(Runtime::shutdown_background);
    wait_for_subscribers(&redis, 0).await;
    // Reserving the key for each of these waiters would take longer than the test's timeout.
    let last = redis.command(&["ZRANGE", QUEUE, "-1", "-1", "WITHSCORES"])?.texts();
    for position in 20..DEAD {
        let waiter = format!("{position:032x}{}", &last[0][32..]);
        redis.command(&["ZADD", QUEUE, &last[1], &waiter])?;
    }
    let waiter = wait(&*connect(redis.address(), long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, DEAD + 1).await;
    guard.release().await?;
    served(waiter).await.release().await?;
    Ok(())
}

/// The release reserves the key for a dead waiter, and the response that reports the reservation is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_release_response_does_not_stall_the_queue() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    redis.command(&["ZADD", QUEUE, "0", &format!("{:032x}?", 1)])?;
    proxy.drop_next_reply();
    assert_rejected(guard.release().await, ErrorKind::Unavailable, "");
    Ok(served(waiter).await.release().await?)
}

/// The cleanup of a cancelled acquire reserves the key for a dead waiter. Its response is lost, and the retry finds
/// nothing to clean up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_cleanup_skips_a_dead_waiter() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    // Opens the connection, so that a single poll sends the next acquire.
    locks.lock(KEY).await?.release().await?;
    let mut cancelled = task::spawn(unconstrained(locks.try_lock(KEY)));
    proxy.set(ToClient, Stall);
    assert!(cancelled.poll().is_pending());
    proxy.set(ToClient, Pass);
    becomes("the response to the acquire", true, || Ok(cancelled.is_woken())).await;
    let waiter = wait(&*connect(redis.address(), long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    redis.command(&["ZADD", QUEUE, "0", &format!("{:032x}?", 1)])?;
    proxy.drop_next_reply();
    drop(cancelled);
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_eviction_skips_a_dead_waiter() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    // Loads the script that the eviction runs.
    locks.lock(KEY).await?.release().await?;
    let _guard = locks.lock(KEY).await?;
    let holder = locks.holder(KEY).await?.context("the key is locked")?;
    let waiter = wait(&*connect(redis.address(), long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    redis.command(&["ZADD", QUEUE, "0", &format!("{:032x}?", 1)])?;
    proxy.set(ToClient, Stall);
    tokio::select! {
        evicted = locks.evict(&holder, Evict::AtOnce, Identity::here("operator")) => panic!("{evicted:?}"),
        () = wait_for_queue_len(&redis, 1) => {}
    }
    proxy.set(ToClient, Pass);
    Ok(served(waiter).await.release().await?)
}

/// If it were queued again instead, cancelling it would release the key and grant it to the same, cancelled waiter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_skips_dead_waiters_gets_the_key() -> Result<()> {
    let redis = Redis::start()?;
    let _guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    let entry = redis.command(&["ZRANGE", QUEUE, "0", "0"])?.texts().concat();
    let (_, channel) = entry.split_once('!').context("the waiter is subscribed")?;
    redis.command(&["ZADD", QUEUE, "0", &format!("{:032x}!lock:#killed", 1)])?;
    let joins = redis.calls("zadd")?;
    // The holder's lease expires, and the waiter checks the key.
    redis.command(&["DEL", NAME])?;
    redis.command(&["PUBLISH", channel, NAME])?;
    let guard = served(waiter).await;
    assert_eq!(redis.calls("zadd")?, joins);
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_lock_does_not_overtake_waiters() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let others = connect(redis.address(), long_ttl()).await?;
    let _guard = locks.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    // Simulate an expired lease, of which the waiter isn't notified.
    redis.command(&["DEL", NAME])?;
    ensure!(others.try_lock(KEY).await.optional()?.is_none(), "a waiter is next");
    // The failed attempt has notified the waiter.
    served(waiter).await.release().await?;
    ensure!(others.try_lock(KEY).await.optional()?.is_some(), "there are no more waiters");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_survive_data_loss() -> Result<()> {
    let redis = Redis::start()?;
    let _guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let clients = try_join_all([(); 3].map(|()| connect(redis.address(), short_ttl()))).await?;
    let waiters: Vec<_> = clients.iter().map(|locks| wait(locks, KEY)).collect();
    wait_for_queue_len(&redis, 3).await;
    redis.command(&["FLUSHALL"])?;
    join_all(waiters.into_iter().map(async |waiter| drop(served(waiter).await))).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_queue_expires() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let _guard = locks.lock(KEY).await?;
    let runtime = spawn_killable_waiter(&redis, short_ttl())?;
    wait_for_queue_len(&redis, 1).await;
    runtime.shutdown_background();
    wait_until_deleted(&redis, &[QUEUE]).await;
    // The mark on the fence counter, which makes acquires check the queue, expires too.
    let marked = redis.command(&["GET", FENCE])?.text();
    let expiry: u64 = marked.split(";q@").nth(1).with_context(|| marked.clone())?.parse()?;
    redis.command(&["DEL", NAME])?;
    becomes("the mark to expire", true, || {
        Ok(redis.command(&["TIME"])?.texts()[0].parse::<u64>()? > expiry / 1000)
    })
    .await;
    locks.try_lock(KEY).await?.release().await?;
    let fence = redis.command(&["GET", FENCE])?.text();
    ensure!(fence.parse::<u64>().is_ok(), "{fence}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polling_waiter_is_served_in_order() -> Result<()> {
    let redis = Redis::start()?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let poller = wait(&*connect(with_user(&redis, &["resetchannels"])?, long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    let behind = wait(&*connect(redis.address(), long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 2).await;
    guard.release().await?;
    let next = served(poller).await;
    ensure!(!behind.is_finished(), "the later waiter must not be served first");
    // This user can't notify the second waiter either, which only checks the key when the lease would have expired.
    drop(next);
    wait_for_queue_len(&redis, 1).await;
    behind.abort();
    wait_for_queue_len(&redis, 0).await;
    Ok(())
}

/// The pub/sub connection is unresponsive for longer than the request timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_is_queued_if_subscribing_times_out() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let unresponsive = Proxy::start(redis.address())?;
    unresponsive.set(ToServer, Stall);
    proxy.retarget(unresponsive.address());
    let waiter = wait(&locks, KEY);
    wait_for_queue_len(&redis, 1).await;
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}

/// The pub/sub connection is lost after the waiter has been queued, and is restored before it starts listening.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_recovers_from_a_lost_notification() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    let holder = connect(redis.address(), long_ttl()).await?;
    let guard = holder.lock(KEY).await?;
    let _other = holder.lock("another").await?;
    // Another waiter of the same client opens the connection, and its queue suffix shows whether it is open.
    let other_waiter = wait(&locks, "another");
    let queue = locks.name_in_redis("another")?.replace("}:", "}#queue:");
    let is_subscribed = || Ok(redis.command(&["ZRANGE", &queue, "0", "0"])?.texts().concat().contains('!'));
    becomes("a subscribed waiter", true, is_subscribed).await;
    let mut waiter = task::spawn(unconstrained(locks.lock(KEY)));
    // If this poll got the response, the waiter would start listening before the connection is lost.
    proxy.set(ToClient, Stall);
    assert!(waiter.poll().is_pending());
    proxy.set(ToClient, Pass);
    wait_for_queue_len(&redis, 1).await;
    proxy.reject_connections(true);
    redis.command(&["CLIENT", "KILL", "TYPE", "pubsub"])?;
    becomes("a subscribed waiter", false, is_subscribed).await;
    guard.release().await?;
    proxy.reject_connections(false);
    becomes("a subscribed waiter", true, is_subscribed).await;
    soon("a free key", waiter).await?.release().await?;
    other_waiter.abort();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handoff_works_without_the_publish_permission() -> Result<()> {
    let redis = Redis::start()?;
    let user = with_user(&redis, &["-publish"])?;
    let guard = connect(&user, long_ttl()).await?.lock(KEY).await?;
    let waiter = wait(&*connect(&user, long_ttl()).await?, KEY);
    wait_for_queue_len(&redis, 1).await;
    guard.release().await?;
    served(waiter).await.release().await?;
    wait_for_queue_len(&redis, 0).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_waiters_fail_together() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), short_ttl()).await?;
    let _guard = locks.lock(KEY).await?;
    let waiters: Vec<_> = (0..120).map(|_| wait(&locks, KEY)).collect();
    wait_for_queue_len(&redis, 1).await;
    redis.pause()?;
    for result in soon("all waiters to fail", join_all(waiters)).await {
        let error = assert_rejected(result?, ErrorKind::Unavailable, "");
        ensure!(error.key().is_some_and(|key| key.as_str() == KEY), "{error:?}");
    }
    redis.kill()?;
    let callers = join_all((0..10).map(|_| wait(&locks, KEY)));
    for result in soon("the errors while the server is down", callers).await {
        assert_rejected(result?, ErrorKind::Unavailable, "");
    }
    Ok(())
}

/// Each extra queue position would get a reservation, which would go unused because its claim is never sent again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_of_one_client_share_a_queue_position() -> Result<()> {
    const CALLERS: usize = 100;
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    // A claim is only queued once there is a pub/sub connection, which is only open from the start in the second round.
    for _ in 0..2 {
        let before = proxy.requests();
        let mut callers: Vec<_> = (0..CALLERS).map(|_| task::spawn(unconstrained(locks.lock(KEY)))).collect();
        let mut poll = || callers.iter_mut().for_each(|caller| assert!(caller.poll().is_pending()));
        // Hold back the responses until all callers have started.
        proxy.set(ToClient, Stall);
        poll();
        proxy.set(ToClient, Pass);
        becomes("the queue length", Some(1), || {
            poll();
            Ok(redis.command(&["ZCARD", QUEUE])?.as_int())
        })
        .await;
        let requests = proxy.requests() - before;
        ensure!(requests < CALLERS as u64 / 2, "{requests} requests");
    }
    Ok(guard.release().await?)
}
