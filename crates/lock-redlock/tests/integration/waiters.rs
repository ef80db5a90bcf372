//! Waiters: their order, who tells them of their turn, and those that have gone.

use lock_conformance::Waiter;
use lock_core::{Evict, Identity, backend::with_background};
use tokio::runtime::{self, Runtime};

use crate::{
    common::*,
    data_loss::{set_counter, tomorrow},
};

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

/// The next waiter is gone, and the holder never hears that the key was reserved for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unheard_release_stalls_no_queue() -> Result<()> {
    let set = Set::start(3)?;
    let guard = set.locker(long()).await?.lock(KEY).await?;
    set.has_votes(3).await;
    let waiter = wait(&*set.direct().await?, KEY);
    set.stand(1).await;
    set.listen(1).await;
    set.ask(&["ZADD", QUEUE, "1", &format!("{:032x}?", 1)])?;
    set.proxies.iter().for_each(Proxy::drop_next_reply);
    assert_rejected(guard.release().await, ErrorKind::Unavailable, "");
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_eviction_skips_a_dead_waiter() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(long()).await?;
    // Loads the script that the eviction runs.
    cycle(&locks).await?;
    set.has_votes(0).await;
    let _guard = locks.lock(KEY).await?;
    set.has_votes(3).await;
    let holder = locks.holder(KEY).await?.context("the key is locked")?;
    let waiter = wait(&*set.direct().await?, KEY);
    set.stand(1).await;
    set.listen(1).await;
    set.ask(&["ZADD", QUEUE, "1", &format!("{:032x}?", 1)])?;
    set.delay(0..3, ToClient, Stall);
    tokio::select! {
        evicted = locks.evict(&holder, Evict::AtOnce, Identity::here("operator")) => panic!("{evicted:?}"),
        () = set.has_votes(0) => {}
    }
    set.delay(0..3, ToClient, Pass);
    Ok(served(waiter).await.release().await?)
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

/// A release may miss the only server that can tell: the waiter does not hear one, and another has no hold to end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_one_server_tells_looks() -> Result<()> {
    let set = Set::start(3)?;
    let locks = RedlockLocker::connect(set.servers.iter().map(Redis::url), patient()).await?;
    let guard = set.locker(long()).await?.lock(KEY).await?;
    set.has_votes(3).await;
    set.servers[0].command(&["ACL", "SETUSER", "default", "-subscribe"])?;
    // The first waiter of a locker has it listen, and asks twice.
    let first = wait(&locks, KEY);
    set.stand(1).await;
    first.abort();
    set.stand(0).await;
    set.servers[1].command(&["DEL", NAME])?;
    set_counter(&set.servers[1], tomorrow()?)?;
    let waiter = wait(&locks, KEY);
    for redis in [&set.servers[0], &set.servers[2]] {
        becomes("places", Some(1), || Ok(redis.command(&["ZCARD", QUEUE])?.as_int())).await;
    }
    set.delay(2..3, ToServer, Stall);
    drop(guard);
    Ok(served(waiter).await.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_polls_after_it_loses_its_subscriptions() -> Result<()> {
    let set = Set::start(3)?;
    let guard = set.direct().await?.lock(KEY).await?;
    set.has_votes(3).await;
    let waiter = wait(&*set.locker(long()).await?, KEY);
    set.stand(1).await;
    set.listen(1).await;
    set.silence().await;
    let before = set.requests()[0];
    set.proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    set.ask(&["CLIENT", "KILL", "TYPE", "pubsub"])?;
    // Each lost subscription also triggers a request, which could find the key free without any polling.
    becomes("repeated polls", true, || Ok(set.requests()[0] >= before + 8)).await;
    guard.release().await?;
    Ok(served(waiter).await.release().await?)
}

/// A waiter that could not be told at first looks all the time, and no longer than it must.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_is_told_once_it_can_be() -> Result<()> {
    let set = Set::start(3)?;
    let (guard, locks) = (set.direct().await?.lock(KEY).await?, set.locker(long()).await?);
    set.proxies.iter().for_each(|proxy| proxy.reject_connections(true));
    let waiter = wait(&locks, KEY);
    set.stand(1).await;
    set.proxies.iter().for_each(|proxy| proxy.reject_connections(false));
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
    assert_rejected(soon("a refusal", waiter.lock(KEY)).await, ErrorKind::Auth, "to run Z");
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

/// A waiter of the same locker sends the release together with its own acquire, which can take much longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_does_not_wait_for_the_next_acquire() -> Result<()> {
    let set: Set = Set::start(3)?;
    let locks: RedlockLocker = set.locker(long().with_request_timeout(Duration::from_secs(600))).await?;
    let guard: LockGuard = locks.lock(KEY).await?;
    set.has_votes(3).await;
    let waiter: Waiter = wait(&locks, KEY);
    set.stand(1).await;
    set.listen(1).await;
    set.silence().await;
    // A server without its metadata can release but can't vote, so only the acquire needs the stalled server.
    set.servers[1].command(&["DEL", MEMORY])?;
    set.delay(0..1, ToServer, Stall);
    soon("the release", guard.release()).await?;
    ensure!(!waiter.is_finished(), "the waiter has only one vote");
    set.delay(0..1, ToServer, Pass);
    Ok(served(waiter).await.release().await?)
}

/// The waiters last saw a lease of an hour, and then a holder with a short TTL crashes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_notices_a_shorter_lease() -> Result<()> {
    for first_gives_up in [false, true] {
        let set = Set::start(3)?;
        let guard = set.direct().await?.lock(KEY).await?;
        set.has_votes(3).await;
        let crashing: Runtime = wait_apart(&set, brief())?;
        set.stand(1).await;
        let first: Waiter = wait(&*set.locker(long()).await?, KEY);
        set.stand(2).await;
        let second: Waiter = wait(&*set.locker(long()).await?, KEY);
        set.stand(3).await;
        set.listen(3).await;
        set.silence().await;
        guard.release().await?;
        set.stand(2).await;
        if first_gives_up {
            first.abort();
            set.stand(1).await;
        }
        crashing.shutdown_background();
        served(if first_gives_up { second } else { first }).await.release().await?;
    }
    Ok(())
}
