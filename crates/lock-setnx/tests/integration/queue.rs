//! The queue at the server: its order, who is told, waiters who are gone, and what is left of it.

use std::{collections::HashSet, iter};

use lock_core::{Evict, Identity, backend::with_background};
use tokio::{
    runtime::{self, Runtime},
    sync::mpsc,
    task::unconstrained,
};
use tokio_test::task;

use crate::common::*;

/// A waiter with all that it needs in a runtime of its own, which can be shut down as a process can be killed.
fn wait_apart(redis: &Redis, options: Options) -> Result<Runtime> {
    let apart = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let url = redis.url();
    let wait = async move { SetnxLocker::connect(url, options).await?.lock(KEY).await.map(std::mem::forget) };
    apart.spawn(with_background(apart.handle().clone(), wait));
    Ok(apart)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_client_has_one_turn() -> Result<()> {
    let redis = Redis::start()?;
    let guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    let (sender, mut order) = mpsc::unbounded_channel();
    let waits = |name: &'static str, locks: &SetnxLocker| {
        let (locks, sender) = (locks.clone(), sender.clone());
        tokio::spawn(async move { sender.send((name, locks.lock(KEY).await)) })
    };
    // Behind the owner id stands the channel of the client, whichever of its waiters came first.
    let clients = || -> Result<usize> {
        let waiters = redis.command(&["ZRANGE", QUEUE, "0", "-1"])?.texts();
        Ok(waiters.iter().map(|waiter| waiter[32..].to_owned()).collect::<HashSet<_>>().len())
    };
    let (many, one) = (connect(redis.address(), long()).await?, connect(redis.address(), long()).await?);
    for _ in 0..3 {
        waits("many", &many);
    }
    becomes("clients with a place", 1, clients).await;
    waits("one", &one);
    becomes("clients with a place", 2, clients).await;
    guard.release().await?;
    for expected in ["many", "one", "many", "many"] {
        let (name, guard) = soon("a turn", order.recv()).await.context("some are left")?;
        ensure!(name == expected, "{name} in place of {expected}");
        guard?.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_that_are_gone_cost_nothing() -> Result<()> {
    const GONE: i64 = 80;
    let redis = Redis::start()?;
    let guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    let gone: Vec<_> = iter::repeat_with(|| wait_apart(&redis, long())).take(20).collect::<Result<_>>()?;
    stand(&redis, 20).await;
    gone.into_iter().for_each(Runtime::shutdown_background);
    listen(&redis, 0).await;
    // So many reservations would take longer than anybody waits here.
    let last = redis.command(&["ZRANGE", QUEUE, "-1", "-1", "WITHSCORES"])?.texts();
    for place in 20..GONE {
        let waiter = format!("{place:032x}{}", &last[0][32..]);
        redis.command(&["ZADD", QUEUE, &last[1], &waiter])?;
    }
    let waiter = wait(&*connect(redis.address(), long()).await?, KEY);
    stand(&redis, GONE + 1).await;
    guard.release().await?;
    served(waiter).await.release().await?;
    Ok(())
}

/// The release reserves the key for a waiter that never comes, and the answer that says so is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unheard_release_stalls_no_queue() -> Result<()> {
    let (redis, proxy, locks) = proxied(long()).await?;
    let guard = locks.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), long()).await?, KEY);
    stand(&redis, 1).await;
    redis.command(&["ZADD", QUEUE, "0", &format!("{:032x}?", 1)])?;
    proxy.drop_next_reply();
    assert_rejected(guard.release().await, ErrorKind::Unavailable, "");
    Ok(served(waiter).await.release().await?)
}

/// The cleanup of a cancelled acquire reserves the key for a dead waiter. Its response is lost, and the retry finds
/// nothing to clean up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_cleanup_skips_a_dead_waiter() -> Result<()> {
    let (redis, proxy, locks) = proxied(long()).await?;
    // Opens the connection, so that a single poll sends the next acquire.
    locks.lock(KEY).await?.release().await?;
    let mut cancelled = task::spawn(unconstrained(locks.try_lock(KEY)));
    proxy.set(ToClient, Stall);
    assert!(cancelled.poll().is_pending());
    proxy.set(ToClient, Pass);
    becomes("the response to the acquire", true, || Ok(cancelled.is_woken())).await;
    let waiter = wait(&*connect(redis.address(), long()).await?, KEY);
    stand(&redis, 1).await;
    redis.command(&["ZADD", QUEUE, "0", &format!("{:032x}?", 1)])?;
    proxy.drop_next_reply();
    drop(cancelled);
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_eviction_skips_a_dead_waiter() -> Result<()> {
    let (redis, proxy, locks) = proxied(long()).await?;
    // Loads the script that the eviction runs.
    locks.lock(KEY).await?.release().await?;
    let _guard = locks.lock(KEY).await?;
    let holder = locks.holder(KEY).await?.context("the key is locked")?;
    let waiter = wait(&*connect(redis.address(), long()).await?, KEY);
    stand(&redis, 1).await;
    redis.command(&["ZADD", QUEUE, "0", &format!("{:032x}?", 1)])?;
    proxy.set(ToClient, Stall);
    tokio::select! {
        evicted = locks.evict(&holder, Evict::AtOnce, Identity::here("operator")) => panic!("{evicted:?}"),
        () = stand(&redis, 1) => {}
    }
    proxy.set(ToClient, Pass);
    Ok(served(waiter).await.release().await?)
}

/// If it were queued again instead, cancelling it would release the key and grant it to the same, cancelled waiter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_skips_dead_waiters_gets_the_key() -> Result<()> {
    let redis = Redis::start()?;
    let _guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), long()).await?, KEY);
    stand(&redis, 1).await;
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
async fn a_try_takes_nothing_from_waiters() -> Result<()> {
    let redis = Redis::start()?;
    let (locks, others) = (connect(redis.address(), long()).await?, connect(redis.address(), long()).await?);
    let _guard = locks.lock(KEY).await?;
    let waiter = wait(&*connect(redis.address(), long()).await?, KEY);
    stand(&redis, 1).await;
    // As if the holder's lease had ended: the waiter does not know.
    redis.command(&["DEL", NAME])?;
    ensure!(others.try_lock(KEY).await?.is_none(), "a waiter is next");
    // And the try has told it.
    served(waiter).await.release().await?;
    ensure!(others.try_lock(KEY).await?.is_some(), "nobody waits any more");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_outlast_a_loss_of_data() -> Result<()> {
    let redis = Redis::start()?;
    let _guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    let clients = try_join_all([(); 3].map(|()| connect(redis.address(), brief()))).await?;
    let waiters: Vec<_> = clients.iter().map(|locks| wait(locks, KEY)).collect();
    stand(&redis, 3).await;
    redis.command(&["FLUSHALL"])?;
    join_all(waiters.into_iter().map(async |waiter| drop(served(waiter).await))).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_queue_ends_by_itself() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long()).await?;
    let _guard = locks.lock(KEY).await?;
    let apart = wait_apart(&redis, brief())?;
    stand(&redis, 1).await;
    apart.shutdown_background();
    gone(&redis, &[QUEUE]).await;
    // So does the mark that made others look for it.
    let marked = redis.command(&["GET", FENCE])?.text();
    let till: u64 = marked.split(";q@").nth(1).with_context(|| marked.clone())?.parse()?;
    redis.command(&["DEL", NAME])?;
    becomes("the mark to be over", true, || {
        Ok(redis.command(&["TIME"])?.texts()[0].parse::<u64>()? > till / 1000)
    })
    .await;
    locks.try_lock(KEY).await?.expect("it is free").release().await?;
    let fence = redis.command(&["GET", FENCE])?.text();
    ensure!(fence.parse::<u64>().is_ok(), "{fence}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_cannot_be_told_has_a_turn() -> Result<()> {
    let redis = Redis::start()?;
    let guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    let deaf = wait(&*connect(with_user(&redis, &["resetchannels"])?, long()).await?, KEY);
    stand(&redis, 1).await;
    let behind = wait(&*connect(redis.address(), long()).await?, KEY);
    stand(&redis, 2).await;
    guard.release().await?;
    let next = served(deaf).await;
    ensure!(!behind.is_finished(), "it came later");
    // It may not tell the other either, who looks by itself only when the lease would have ended.
    drop(next);
    stand(&redis, 1).await;
    behind.abort();
    stand(&redis, 0).await;
    Ok(())
}

/// The connection for notices gets no answer for longer than a request may take.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_has_a_place_without_notices() -> Result<()> {
    let (redis, proxy, locks) = proxied(long()).await?;
    let guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    let silent = Proxy::start(redis.address())?;
    silent.set(ToServer, Stall);
    proxy.retarget(silent.address());
    let waiter = wait(&locks, KEY);
    stand(&redis, 1).await;
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}

/// The connection for notices is lost after the waiter got its place, and is back before the waiter begins to listen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_turn_that_nobody_heard_of_is_not_missed() -> Result<()> {
    let (redis, proxy, locks) = proxied(long()).await?;
    let holder = connect(redis.address(), long()).await?;
    let (guard, _other) = (holder.lock(KEY).await?, holder.lock("another").await?);
    // Another waiter of the same client has the connection opened, and its place shows whether that is open.
    let listening = wait(&locks, "another");
    let queue = locks.name_in_redis("another")?.replace("}:", "}#queue:");
    let is_told = || Ok(redis.command(&["ZRANGE", &queue, "0", "0"])?.texts().concat().contains('!'));
    becomes("a waiter that is told", true, is_told).await;
    let mut waiter = task::spawn(unconstrained(locks.lock(KEY)));
    assert!(waiter.poll().is_pending(), "the answer is not heard yet");
    stand(&redis, 1).await;
    proxy.reject_connections(true);
    redis.command(&["CLIENT", "KILL", "TYPE", "pubsub"])?;
    becomes("a waiter that is told", false, is_told).await;
    guard.release().await?;
    proxy.reject_connections(false);
    becomes("a waiter that is told", true, is_told).await;
    soon("a free key", waiter).await?.release().await?;
    listening.abort();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_without_publish_serve_each_other() -> Result<()> {
    let redis = Redis::start()?;
    let clerk = with_user(&redis, &["-publish"])?;
    let guard = connect(&clerk, long()).await?.lock(KEY).await?;
    let waiting = wait(&*connect(&clerk, long()).await?, KEY);
    stand(&redis, 1).await;
    guard.release().await?;
    served(waiting).await.release().await?;
    stand(&redis, 0).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_in_line_fail_together() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), brief()).await?;
    let _guard = locks.lock(KEY).await?;
    let waiters: Vec<_> = (0..120).map(|_| wait(&locks, KEY)).collect();
    stand(&redis, 1).await;
    redis.pause()?;
    for waited in soon("the end of all waits", join_all(waiters)).await {
        let error = assert_rejected(waited?, ErrorKind::Unavailable, "");
        ensure!(error.key().is_some_and(|key| key.as_str() == KEY), "{error:?}");
    }
    redis.kill()?;
    let callers = join_all((0..10).map(|_| wait(&locks, KEY)));
    for failed in soon("answers without a server", callers).await {
        assert_rejected(failed?, ErrorKind::Unavailable, "");
    }
    Ok(())
}

/// For each further place the key would be reserved, and the claim that has it is not sent again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_of_one_client_have_one_place() -> Result<()> {
    const CALLERS: usize = 100;
    let (redis, proxy, locks) = proxied(long()).await?;
    let guard = connect(redis.address(), long()).await?.lock(KEY).await?;
    // Only the second time is there a connection that hears of releases, without which no claim has a place.
    for _ in 0..2 {
        let before = proxy.requests();
        let mut callers: Vec<_> = (0..CALLERS).map(|_| task::spawn(unconstrained(locks.lock(KEY)))).collect();
        let mut poll = || callers.iter_mut().for_each(|caller| assert!(caller.poll().is_pending()));
        // No answer comes before all have asked.
        proxy.set(ToClient, Stall);
        poll();
        proxy.set(ToClient, Pass);
        becomes("places in the queue", Some(1), || {
            poll();
            Ok(redis.command(&["ZCARD", QUEUE])?.as_int())
        })
        .await;
        let requests = proxy.requests() - before;
        ensure!(requests < CALLERS as u64 / 2, "{requests} requests");
    }
    Ok(guard.release().await?)
}
