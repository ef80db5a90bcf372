//! Acquires, releases and renewals are batched, but succeed or fail independently.

use std::{ops::Range, thread};

use futures_util::{
    FutureExt,
    future::{BoxFuture, select_all},
};
use lock_conformance::run_concurrently;
use lock_setnx::LossReason;
use test_cluster::{Scaled, scaled};
use tokio::task;

use crate::common::*;

const CLAIMS: usize = 200;

/// The limit on the number of requests for [`CLAIMS`] batched claims.
const MAX_REQUESTS: u64 = CLAIMS as u64 / 4;

const TTL: Scaled = Scaled::from_secs(3);

fn keys() -> impl Iterator<Item = String> {
    (0..CLAIMS).map(|number| format!("orders/{number}"))
}

/// Acquires all keys concurrently.
async fn lock_all(redis: &Redis, locks: &SetnxLocker) -> Result<Vec<lock_setnx::Result<LockGuard>>> {
    let acquire = join_all(keys().map(async |key| locks.lock(&key).await));
    run_concurrently(|| redis.pause(), || redis.resume(), acquire).await
}

async fn hold_all(redis: &Redis, locks: &SetnxLocker) -> Result<Vec<LockGuard>> {
    Ok(lock_all(redis, locks).await?.into_iter().collect::<Result<_, _>>()?)
}

/// Releases all guards concurrently, and returns how many requests that took.
async fn release_all(redis: &Redis, guards: Vec<LockGuard>) -> Result<u64> {
    let before = redis.calls("evalsha")?;
    let releases = join_all(guards.into_iter().map(LockGuard::release));
    run_concurrently(|| redis.pause(), || redis.resume(), releases)
        .await?
        .into_iter()
        .collect::<Result<(), _>>()?;
    Ok(redis.calls("evalsha")? - before)
}

fn locks_left(redis: &Redis) -> Result<usize> {
    Ok(redis.command(&["KEYS", "lock:*:orders/*"])?.texts().len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_locks_cost_few_requests() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    for is_flushed in [false, true] {
        if is_flushed {
            // An operator can flush the script cache. The first requests after that are unbatched.
            redis.command(&["SCRIPT", "FLUSH"])?;
            release_all(&redis, hold_all(&redis, &locks).await?).await?;
        }
        let before = redis.calls("evalsha")?;
        let guards = hold_all(&redis, &locks).await?;
        let acquires = redis.calls("evalsha")? - before;
        let releases = release_all(&redis, guards).await?;
        ensure!(
            acquires < MAX_REQUESTS && releases < MAX_REQUESTS,
            "{acquires} requests to acquire, {releases} to release"
        );
        assert_eq!(locks_left(&redis)?, 0);
    }
    Ok(())
}

/// Some sharding proxies reject batches. So does a cluster node, which can't be recognized without `INFO`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_batches_fall_back_to_unbatched_requests() -> Result<()> {
    let node = Redis::builder().cluster_mode().start()?;
    let target = Target::url(&format!("redis://{}", with_user(&node, &["-info"])?))?.accepting_eviction();
    // Without INFO, the gate can't see the test mark.
    let locks = SetnxLocker::connect(target.clone(), without_pause()).await?;
    let mut rejected = Vec::new();
    for _ in 0..5 {
        release_all(&node, hold_all(&node, &locks).await?).await?;
        let errors = node.command(&["INFO", "errorstats"])?.text();
        let count = lock_redis_common::fields(Some(&errors), "errorstat_CROSSSLOT").next();
        rejected.push(count.context("no request was rejected")?.to_owned());
    }
    // Each of the two connections finds out about the hash slots once.
    ensure!(rejected[1] == rejected[4], "{rejected:?} requests were rejected");
    for target in [target, Target::url(&node.url())?] {
        let locks = SetnxLocker::connect(target, short_ttl()).await?;
        assert_held_for(&hold_many(&locks, 50).await?, 2 * TTL.get()).await;
    }
    Ok(())
}

/// The README lists these permissions as optional.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_work_without_mget_or_mset() -> Result<()> {
    let redis = Redis::start()?;
    for missing in ["-mget", "-mset"] {
        let locks = connect(with_user(&redis, &[missing])?, long_ttl()).await?;
        let requests = release_all(&redis, hold_all(&redis, &locks).await?).await?;
        ensure!(requests < MAX_REQUESTS, "{missing}: {requests} requests to release");
        assert_eq!(locks_left(&redis)?, 0);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_claim_does_not_fail_its_batch() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    redis.command(&["LPUSH", &locks.name_in_redis("orders/50")?, "a list"])?;
    redis.command(&["SET", &locks.name_in_redis("orders/150")?, "no lock"])?;
    let mut guards = Vec::new();
    for (locked, key) in lock_all(&redis, &locks).await?.into_iter().zip(keys()) {
        if ["orders/50", "orders/150"].contains(&&*key) {
            assert_rejected(locked, ErrorKind::UnsafeConfig, &key);
        } else {
            guards.push(locked?);
        }
    }
    release_all(&redis, guards).await?;
    assert_eq!(locks_left(&redis)?, 2, "another application's data must not be deleted");
    Ok(())
}

type Acquire = BoxFuture<'static, lock_setnx::Result<LockGuard>>;

/// Starts to acquire the keys with these numbers, without waiting for the responses.
fn start_acquires(locks: &SetnxLocker, keys: Range<usize>) -> Vec<Acquire> {
    let acquires = keys.map(|number| {
        let locks = locks.clone();
        let mut acquire: Acquire = Box::pin(async move { locks.lock(&format!("orders/{number}")).await });
        assert!((&mut acquire).now_or_never().is_none(), "the server cannot have responded yet");
        acquire
    });
    acquires.collect()
}

/// While the application blocks its only thread, the connection in that runtime can't send or receive.
#[tokio::test]
async fn dropped_claims_are_cleaned_up_if_the_runtime_blocks() -> Result<()> {
    let redis = Redis::start()?;
    let locks =
        connect(redis.address(), long_ttl().with_request_timeout(scaled(Duration::from_secs(1)))).await?;
    redis.pause()?;
    let unbatched = start_acquires(&locks, 0..8);
    // Put a few single-claim batches in flight, so that the last claims have to wait for one of them to complete.
    let mut first = Vec::new();
    for number in 8..12 {
        first.extend(start_acquires(&locks, number..number + 1));
        for _ in 0..10 {
            task::yield_now().await;
        }
    }
    let last = start_acquires(&locks, 12..50);
    redis.resume()?;
    let blocker = task::spawn(async move {
        let (granted, ..) = select_all(first).await;
        drop(last);
        // why: the application blocks its runtime for longer than the request timeout
        thread::sleep(scaled(Duration::from_secs(2)));
        granted.map(drop)
    });
    blocker.await??;
    drop(unbatched);
    becomes("the claims that are left", 0, || locks_left(&redis)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_are_renewed_together() -> Result<()> {
    let (_redis, proxy, locks) = proxied(short_ttl()).await?;
    let guards = hold_many(&locks, CLAIMS).await?;
    let before = proxy.requests();
    // Each is renewed about four times.
    assert_held_for(&guards, TTL.get() * 4 / 3).await;
    let requests = proxy.requests() - before;
    ensure!((1..=CLAIMS as u64).contains(&requests), "{requests} requests renewed {CLAIMS} leases");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_lease_does_not_affect_other_renewals() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), short_ttl()).await?;
    let guards = hold_many(&locks, 50).await?;
    let (overwritten, others) = guards.split_first().expect("there are guards");
    let name = locks.name_in_redis(overwritten.key().as_str())?;
    redis.command(&["DEL", &name])?;
    redis.command(&["LPUSH", &name, "no lock"])?;
    soon("the loss", overwritten.lost()).await;
    assert_eq!(overwritten.loss_reason(), Some(LossReason::NotOwner));
    assert_held_for(others, TTL.get()).await;
    Ok(())
}

/// A firewall with a full connection table keeps existing connections working, but drops new ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_stays_held_if_new_connections_hang() -> Result<()> {
    let (_redis, proxy, locks) = proxied(short_ttl()).await?;
    let unresponsive = TcpListener::bind("127.0.0.1:0")?;
    let guard = locks.lock(KEY).await?;
    proxy.retarget(unresponsive.local_addr()?);
    assert_held_for(std::slice::from_ref(&guard), 2 * TTL.get()).await;
    Ok(guard.release().await?)
}
