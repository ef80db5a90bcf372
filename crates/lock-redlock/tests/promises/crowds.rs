//! Many who want one lock: they split the votes, stand in queues, hang up, and cost the servers little.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use lock_core::backend::with_background;
use tokio::{
    runtime::{self, Runtime},
    sync::Barrier,
    task::JoinSet,
};

use crate::set::*;

/// Has so many contenders take the lock ten times each, one at a time, and returns what comes of it.
pub(crate) async fn take_turns(set: &Set, contenders: u64) -> Result<impl Future<Output = Result<()>>> {
    let inside = Arc::new(AtomicU64::new(0));
    let mut crowd = JoinSet::new();
    for _ in 0..contenders {
        let (locks, inside) = (set.locker(patient()).await?, Arc::clone(&inside));
        crowd.spawn(async move {
            let mut newest = 0;
            for _ in 0..10 {
                let guard = locks.lock(KEY).await?;
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two are in at once");
                assert!(guard.fencing_token().get() > newest, "tokens grow");
                newest = guard.fencing_token().get();
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                guard.release().await?;
            }
            anyhow::Ok(())
        });
    }
    Ok(async move { soon("all turns", crowd.join_all()).await.into_iter().collect() })
}

/// Even on a busy machine the contest is settled within a fraction of the request timeout.
fn unhurried() -> Options {
    Options::default().with_ttl(Duration::from_secs(60)).with_request_timeout(Duration::from_secs(10))
}

/// All try once, at the same moment, and none comes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_a_crowd_wins() -> Result<()> {
    const TRIES: usize = 40;
    let set = Set::start(5)?;
    let clients = try_join_all((0..100).map(|_| set.locker(unhurried()))).await?;
    let mut lost = 0;
    for _ in 0..TRIES {
        let (start, mut crowd) = (Arc::new(Barrier::new(clients.len())), JoinSet::new());
        for locks in clients.clone() {
            let start = Arc::clone(&start);
            crowd.spawn(async move {
                start.wait().await;
                locks.try_lock(KEY).await
            });
        }
        let tried = crowd.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut winners: Vec<_> = tried.into_iter().flatten().collect();
        assert!(winners.len() <= 1, "two hold the key at once");
        match winners.pop() {
            Some(winner) => winner.release().await?,
            None => lost += 1,
        }
        // The next contest begins with a free key.
        set.has_votes(0).await;
    }
    assert_eq!(lost, 0, "so many of {TRIES} contests had no winner");
    Ok(())
}

/// Each undo would double what a crowd costs the servers that all want the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_try_needs_no_undo() -> Result<()> {
    const TRIES: u64 = 100;
    let set = Set::start(5)?;
    let (holder, rival) = (set.locker(unhurried()).await?, set.locker(unhurried()).await?);
    let guard = holder.lock(KEY).await?;
    set.has_votes(5).await;
    let before = set.requests().iter().sum::<u64>();
    for _ in 0..TRIES {
        assert!(rival.try_lock(KEY).await?.is_none(), "it is held");
    }
    // Nothing is left to undo.
    rival.close().await;
    let requests = set.requests().iter().sum::<u64>() - before;
    // A server that is late on a busy machine is not waited for.
    assert!(requests < TRIES * 5 * 3 / 2, "{requests} requests for {TRIES} refusals by 5 servers");
    Ok(guard.release().await?)
}

const CALLERS: usize = 200;

/// All want the lock, and have gone after a moment, with the answers of these servers under way.
async fn hang_up(set: &Set, servers: std::ops::Range<usize>, locks: &RedlockLocker) {
    set.delay(servers.clone(), ToClient, Delay(Duration::from_millis(20)));
    join_all((0..CALLERS).map(|_| time::timeout(Duration::from_millis(5), locks.try_lock(KEY)))).await;
    set.delay(servers, ToClient, Pass);
}

/// What one server does not confirm is not asked of the others again and again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undos_beside_a_frozen_server_cost_little() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(patient()).await?;
    cycle(&locks).await?;
    set.silence().await;
    set.servers[0].pause()?;
    hang_up(&set, 1..3, &locks).await;
    let asked = || set.requests()[1..].iter().sum::<u64>();
    let before = asked();
    // why: what is repeated without end is seen only while time passes
    time::sleep(Duration::from_secs(5)).await;
    let asked = asked() - before;
    ensure!(asked <= 2 * 3 * CALLERS as u64, "{asked} requests to two servers undid {CALLERS} tries");
    set.servers[0].resume()?;
    set.has_votes(0).await;
    Ok(())
}

/// A waiter that then holds for good, with all that it needs in a runtime of its own, which can be shut down as a
/// process can be killed.
fn wait_apart(set: &Set, options: Options) -> Result<Runtime> {
    let apart = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let urls: Vec<_> = set.servers.iter().map(Redis::url).collect();
    let wait =
        async move { RedlockLocker::connect(urls, options).await?.lock(KEY).await.map(std::mem::forget) };
    apart.spawn(with_background(apart.handle().clone(), wait));
    Ok(apart)
}

/// If the holder is gone, nobody hands the key on: all who wait look when its lease ends, in any order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_are_served_in_their_order() -> Result<()> {
    for is_gone in [false, true] {
        let set = Set::start(5)?;
        let (apart, guard) = if is_gone {
            (Some(wait_apart(&set, brief())?), None)
        } else {
            (None, Some(set.direct().await?.lock(KEY).await?))
        };
        set.has_votes(5).await;
        let mut waiters = Vec::new();
        for place in 1..=5 {
            waiters.push(wait(&*set.direct().await?, KEY));
            set.stand(place).await;
        }
        // Not before all wait: the first would have the key when the lease ends.
        apart.into_iter().for_each(Runtime::shutdown_background);
        if let Some(guard) = guard {
            guard.release().await?;
        }
        while !waiters.is_empty() {
            let guard = served(waiters.remove(0)).await;
            ensure!(!waiters.iter().any(|waiter| waiter.is_finished()), "the others wait still");
            guard.release().await?;
        }
        set.has_nothing().await;
    }
    Ok(())
}

/// However many wait: who is not next is not told, and asks for nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_next_is_told() -> Result<()> {
    let set = Set::start(5)?;
    let guard = set.direct().await?.lock(KEY).await?;
    let next = wait(&*set.direct().await?, KEY);
    set.stand(1).await;
    let mut others = Vec::new();
    for place in 2..=6 {
        others.push(wait(&*set.locker(long()).await?, KEY));
        set.stand(place).await;
    }
    // They begin to listen at all servers, of which they need a majority to wait.
    set.listen(6).await;
    let before = set.requests();
    guard.release().await?;
    let guard = served(next).await;
    ensure!(set.requests() == before, "{:?} requests, before {before:?}", set.requests());
    guard.release().await?;
    for waiter in others {
        served(waiter).await.release().await?;
    }
    set.has_nothing().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_that_are_gone_are_passed_over() -> Result<()> {
    const GONE: i64 = 80;
    let set = Set::start(3)?;
    let guard = set.direct().await?.lock(KEY).await?;
    let gone: Vec<_> = iter::repeat_with(|| wait_apart(&set, long())).take(20).collect::<Result<_>>()?;
    set.stand(20).await;
    gone.into_iter().for_each(Runtime::shutdown_background);
    set.listen(0).await;
    // So many reservations would take longer than anybody waits here.
    for redis in &set.servers {
        let last = redis.command(&["ZRANGE", QUEUE, "-1", "-1", "WITHSCORES"])?.texts();
        for place in 20..GONE {
            let waiter = format!("{place:032x}{}", &last[0][32..]);
            redis.command(&["ZADD", QUEUE, &last[1], &waiter])?;
        }
    }
    let waiter = wait(&*set.direct().await?, KEY);
    set.stand(GONE + 1).await;
    guard.release().await?;
    served(waiter).await.release().await?;
    set.has_nothing().await;
    Ok(())
}

/// Has so many servers reserve the key, by waiters that cannot be told and do not look.
fn reserve(servers: &[Redis]) -> Result<()> {
    for redis in servers {
        for place in 1..=100 {
            redis.command(&["ZADD", QUEUE, &place.to_string(), &format!("{place:032x}?")])?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_try_does_not_overtake_the_next() -> Result<()> {
    let set = Set::start(5)?;
    let locks = set.direct().await?;
    reserve(&set.servers[..3])?;
    ensure!(locks.try_lock(KEY).await?.is_none(), "it is reserved at a majority");
    set.has_votes(0).await;
    set.ask(&["DEL", QUEUE])?;
    reserve(&set.servers[..2])?;
    let guard = locks.try_lock(KEY).await?;
    set.has_votes(5).await;
    // A release would take its waiter for told, or for one that did not come.
    let first = set.servers[0].command(&["ZRANGE", QUEUE, "0", "0"])?.texts().concat();
    ensure!(!first.starts_with('~'), "the key is still reserved where the holder has the vote");
    Ok(guard.expect("a minority keeps nobody out").release().await?)
}

/// A waiter goes on once it listens at a majority. Those servers may fail later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_server_tells_its_waiters_too() -> Result<()> {
    let set = Set::start(3)?;
    let _guard = set.direct().await?.lock(KEY).await?;
    let locks = set.locker(long().with_request_timeout(Duration::from_secs(600))).await?;
    set.has_votes(3).await;
    set.delay(0..1, ToClient, Stall);
    let waiter = wait(&locks, KEY);
    becomes("places", Some(1), || Ok(set.servers[1].command(&["ZCARD", QUEUE])?.as_int())).await;
    set.silence().await;
    set.delay(0..1, ToClient, Pass);
    set.listen(1).await;
    set.ask(&["DEL", NAME])?;
    let channel = set.servers[0].command(&["PUBSUB", "CHANNELS"])?.texts().concat();
    set.servers[0].command(&["PUBLISH", &channel, NAME])?;
    Ok(served(waiter).await.release().await?)
}

/// A waiter that could not be told at first looks all the time, and no longer than it must.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_is_told_once_it_can_be() -> Result<()> {
    let set = Set::start(3)?;
    let (guard, locks) = (set.direct().await?.lock(KEY).await?, set.locker(long()).await?);
    set.proxies.iter().for_each(|proxy| proxy.refuse(true));
    let waiter = wait(&locks, KEY);
    set.stand(1).await;
    set.proxies.iter().for_each(|proxy| proxy.refuse(false));
    let is_told = |told: &test_cluster::resp::Value| told.texts().concat().contains("lock:#");
    becomes("places of a waiter that is told", vec![true; 3], || {
        Ok(set.ask(&["ZRANGE", QUEUE, "0", "-1"])?.iter().map(is_told).collect())
    })
    .await;
    set.stand(1).await;
    guard.release().await?;
    served(waiter).await.release().await?;
    set.has_nothing().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_without_rights_are_told_or_look() -> Result<()> {
    let set = Set::start(3)?;
    let guard = set.direct().await?.lock(KEY).await?;
    set.has_votes(3).await;
    let clerk = set.with_user(&["-@sortedset"])?;
    let waiter = RedlockLocker::connect(clerk, brief()).await?;
    ensure!(waiter.try_lock(KEY).await?.is_none(), "it is held");
    // Nobody could tell such a waiter of a release.
    assert_refused(soon("a refusal", waiter.lock(KEY)).await, ErrorKind::Auth, "locks need: Z");
    guard.release().await?;
    waiter.lock(KEY).await?.release().await?;
    set.has_nothing().await;

    let clerk = set.with_user(&["resetchannels"])?;
    let guard = RedlockLocker::connect(&clerk, long()).await?.lock(KEY).await?;
    let waiter = wait(&*RedlockLocker::connect(&clerk, long()).await?, KEY);
    set.stand(1).await;
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}
