//! Many claims, releases and renewals go in few requests, and fail or succeed each by itself.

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

/// As many requests as may serve that many claims.
const FEW: u64 = CLAIMS as u64 / 4;

const TTL: Scaled = Scaled::from_secs(3);

fn keys() -> impl Iterator<Item = String> {
    (0..CLAIMS).map(|number| format!("orders/{number}"))
}

/// Acquires all keys at once.
async fn lock_all(redis: &Redis, locks: &SetnxLocker) -> Result<Vec<lock_setnx::Result<LockGuard>>> {
    let locking = join_all(keys().map(async |key| locks.lock(&key).await));
    run_concurrently(|| redis.pause(), || redis.resume(), locking).await
}

async fn hold_all(redis: &Redis, locks: &SetnxLocker) -> Result<Vec<LockGuard>> {
    Ok(lock_all(redis, locks).await?.into_iter().collect::<Result<_, _>>()?)
}

/// Releases all at once, and returns how many requests that took.
async fn release_all(redis: &Redis, guards: Vec<LockGuard>) -> Result<u64> {
    let before = redis.calls("evalsha")?;
    let releasing = join_all(guards.into_iter().map(LockGuard::release));
    run_concurrently(|| redis.pause(), || redis.resume(), releasing)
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
    let locks = connect(redis.address(), long()).await?;
    for is_flushed in [false, true] {
        if is_flushed {
            // An operator may have the server forget all scripts. The first requests then go out alone.
            redis.command(&["SCRIPT", "FLUSH"])?;
            release_all(&redis, hold_all(&redis, &locks).await?).await?;
        }
        let before = redis.calls("evalsha")?;
        let guards = hold_all(&redis, &locks).await?;
        let acquires = redis.calls("evalsha")? - before;
        let releases = release_all(&redis, guards).await?;
        ensure!(acquires < FEW && releases < FEW, "{acquires} requests to acquire, {releases} to release");
        assert_eq!(locks_left(&redis)?, 0);
    }
    Ok(())
}

/// As some proxies do that spread keys over servers, and a node of a cluster that does not tell what it is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_refused_together_goes_alone() -> Result<()> {
    let node = Redis::builder().cluster_mode().start()?;
    let target = Target::url(&format!("redis://{}", with_user(&node, &["-info"])?))?.accepting_eviction();
    let locks = SetnxLocker::connect(target.clone(), long()).await?;
    for _ in 0..5 {
        release_all(&node, hold_all(&node, &locks).await?).await?;
    }
    let errors = node.command(&["INFO", "errorstats"])?.text();
    let refused = errors.lines().find_map(|line| line.strip_prefix("errorstat_CROSSSLOT:count="));
    let refused: u32 = refused.unwrap_or("0").parse()?;
    // As many as are under way at once, over each of two connections.
    ensure!((1..=8).contains(&refused), "{refused} were refused");
    for target in [target, Target::url(&node.url())?] {
        let locks = SetnxLocker::connect(target, brief()).await?;
        assert_held_for(&hold_many(&locks, 50).await?, 2 * TTL.get()).await;
    }
    Ok(())
}

/// As those of a user whose rights are older than the program.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_rights_cost_no_locks() -> Result<()> {
    let redis = Redis::start()?;
    for missing in ["-mget", "-mset"] {
        let locks = connect(with_user(&redis, &[missing])?, long()).await?;
        let requests = release_all(&redis, hold_all(&redis, &locks).await?).await?;
        ensure!(requests < FEW, "{missing}: {requests} requests to release");
        assert_eq!(locks_left(&redis)?, 0);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_that_fails_fails_alone() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long()).await?;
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
    assert_eq!(locks_left(&redis)?, 2, "what others keep there stays");
    Ok(())
}

type Locking = BoxFuture<'static, lock_setnx::Result<LockGuard>>;

/// Begins to acquire the keys with these numbers, without an answer.
fn begin(locks: &SetnxLocker, keys: Range<usize>) -> Vec<Locking> {
    let begun = keys.map(|number| {
        let locks = locks.clone();
        let mut locking: Locking = Box::pin(async move { locks.lock(&format!("orders/{number}")).await });
        assert!((&mut locking).now_or_never().is_none(), "there is no answer yet");
        locking
    });
    begun.collect()
}

/// While the program computes on its only thread, the connection there neither sends nor hears.
#[tokio::test]
async fn claims_dropped_before_computing_leave_nothing() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long().with_request_timeout(scaled(Duration::from_secs(1)))).await?;
    redis.pause()?;
    let alone = begin(&locks, 0..8);
    // Some batches of one claim are under way, and the last claims wait for an answer to one of them.
    let mut first = Vec::new();
    for number in 8..12 {
        first.extend(begin(&locks, number..number + 1));
        for _ in 0..10 {
            task::yield_now().await;
        }
    }
    let last = begin(&locks, 12..50);
    redis.resume()?;
    let computing = task::spawn(async move {
        let (granted, ..) = select_all(first).await;
        drop(last);
        // why: the program computes for longer than a request may take
        thread::sleep(scaled(Duration::from_secs(2)));
        granted.map(drop)
    });
    computing.await??;
    drop(alone);
    becomes("the claims that are left", 0, || locks_left(&redis)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_are_renewed_together() -> Result<()> {
    let (_redis, proxy, locks) = proxied(brief()).await?;
    let guards = hold_many(&locks, CLAIMS).await?;
    let before = proxy.requests();
    // Each is renewed about four times.
    assert_held_for(&guards, TTL.get() * 4 / 3).await;
    let requests = proxy.requests() - before;
    ensure!((1..=CLAIMS as u64).contains(&requests), "{requests} requests renewed {CLAIMS} leases");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_lease_costs_no_other() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), brief()).await?;
    let guards = hold_many(&locks, 50).await?;
    let (overwritten, others) = guards.split_first().expect("it holds some");
    let name = locks.name_in_redis(overwritten.key().as_str())?;
    redis.command(&["DEL", &name])?;
    redis.command(&["LPUSH", &name, "no lock"])?;
    soon("the loss", overwritten.lost()).await;
    assert_eq!(overwritten.loss_reason(), Some(LossReason::NotOwner));
    assert_held_for(others, TTL.get()).await;
    Ok(())
}

/// A firewall whose table of connections is full lets go on what stands, and swallows what is new.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_needs_no_new_connection() -> Result<()> {
    let (_redis, proxy, locks) = proxied(brief()).await?;
    let (silent, guard) = (TcpListener::bind("127.0.0.1:0")?, locks.lock(KEY).await?);
    proxy.retarget(silent.local_addr()?);
    assert_held_for(std::slice::from_ref(&guard), 2 * TTL.get()).await;
    Ok(guard.release().await?)
}
