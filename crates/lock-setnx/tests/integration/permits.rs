//! The queue of a semaphore: its scan, its notifications, and servers that don't allow it.

use lock_core::backend::with_background;
use lock_setnx::Permit;
use tokio::{runtime::Handle, task::JoinHandle};

use crate::common::*;

const TICKETS: &str = "lock:{permits}#tickets:gpu#permit";

fn acquire(locks: &SetnxLocker, count: usize) -> JoinHandle<lock_setnx::Result<Permit>> {
    let permits = locks.permits("gpu", count);
    tokio::spawn(async move { permits.acquire().await })
}

async fn wait_for_tickets(redis: &Redis, expected: i64) {
    becomes("the tickets", Some(expected), || Ok(redis.command(&["ZCARD", TICKETS])?.as_int())).await;
}

/// Locks the first `count` permits of `name` without the queue.
fn occupy(redis: &Redis, locks: &SetnxLocker, name: &str, count: usize) -> Result<()> {
    let mut command: Vec<String> = vec!["MSET".to_owned()];
    for index in 0..count {
        command.extend([locks.name_in_redis(&format!("{name}#permit{index}"))?, format!("{:032x}:7", 1)]);
    }
    redis.command(&command).map(drop)
}

/// The script computes the names of the locks itself, so this name needs encoding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_free_permit_is_found_page_by_page() -> Result<()> {
    let redis = Redis::start()?;
    let name = "é {gpu}%";
    let locks = with_background(Handle::current(), connect(redis.address(), long_ttl())).await?;
    assert_eq!(locks.capabilities().max_permits, 10_000);
    occupy(&redis, &locks, name, 9_999)?;
    let before = redis.calls("evalsha")?;
    let permit = locks.permits(name, 10_000).try_acquire().await.context("one permit is free")?;
    assert_eq!(permit.slot(), 9_999);
    assert_eq!(redis.calls("evalsha")? - before, 11, "ten pages and one lock");
    permit.release().await?;
    // Dropping the permit would send another request.
    let _permit = locks.permits(name, 10_000).try_acquire().await.context("the permit was released")?;
    assert_eq!(redis.calls("evalsha")? - before, 14, "a released permit is found without a scan");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_share_the_scan_of_a_large_semaphore() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    occupy(&redis, &locks, "gpu", 1_000)?;
    ensure!(locks.permits("gpu", 1_000).try_acquire().await.optional()?.is_none());
    // Keeps the result of that scan from expiring on a slow machine.
    redis.command(&["SET", "lock:{permits}#scanned:gpu#permit", "1000"])?;
    let before = redis.calls("exists")?;
    ensure!(locks.permits("gpu", 1_000).try_acquire().await.optional()?.is_none());
    assert_eq!(redis.calls("exists")? - before, 1, "only the queue is checked");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_skips_dead_tickets_and_smaller_semaphores() -> Result<()> {
    let redis = Redis::start()?;
    let user = with_documented_user(&redis)?;
    let locks = connect(&user, long_ttl()).await?;
    let others = connect(&user, long_ttl()).await?;
    occupy(&redis, &locks, "gpu", 1)?;
    let held = locks.permits("gpu", 2).acquire().await?;
    let small = acquire(&others, 1);
    wait_for_tickets(&redis, 1).await;
    redis.command(&["ZADD", TICKETS, "1", &format!("{} 2 lock:#killed 0", "a".repeat(32))])?;
    let large = acquire(&others, 2);
    wait_for_tickets(&redis, 3).await;
    drop(held);
    let permit = soon("the dropped permit", large).await??;
    assert_eq!(permit.slot(), 1);
    wait_for_tickets(&redis, 1).await;
    // The permit becomes free without an update of the queue.
    redis.command(&["DEL", &locks.name_in_redis("gpu#permit0")?])?;
    assert_eq!(soon("a poll", small).await??.slot(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_without_channels_polls() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(with_user(&redis, &["resetchannels"])?, long_ttl()).await?;
    let held = locks.permits("gpu", 1).acquire().await?;
    let waiter = acquire(&locks, 1);
    wait_for_tickets(&redis, 1).await;
    held.release().await?;
    Ok(soon("the released permit", waiter).await??.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_semaphores_work_if_the_queue_is_rejected() -> Result<()> {
    let redis = Redis::start()?;
    let user = with_user(&redis, &["resetkeys", "~lock:{??}*", "~lock:#*"])?;
    let locks = connect(user, long_ttl()).await?;
    locks.permits("gpu", 64).acquire().await?.release().await?;
    assert_rejected(locks.permits("gpu", 65).acquire().await, ErrorKind::Unsupported, "more than 64 permits");
    Ok(())
}
