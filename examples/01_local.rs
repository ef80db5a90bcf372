//! Tutorial 01: locking within one process.
//!
//! A hundred tasks increment a shared counter. Each one reads the counter, yields to other tasks, and writes back the
//! value plus one. Without a lock, the tasks overwrite each other's updates. With a lock, every increment counts.
//!
//! Run it with `cargo xtask tutorial 01`. It doesn't need a server.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use lock_local::{LocalLocker, OptionalExt};
use tokio::task::{self, JoinSet};

const TASKS: u64 = 100;
const INCREMENTS: u64 = 100;

/// A read-modify-write that is not atomic: other tasks can run between the read and the write.
async fn increment(counter: &AtomicU64) {
    let value = counter.load(Ordering::Relaxed);
    task::yield_now().await;
    counter.store(value + 1, Ordering::Relaxed);
}

async fn race(locks: Option<LocalLocker>) -> anyhow::Result<u64> {
    let counter = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let counter = Arc::clone(&counter);
        let locks = locks.clone();
        tasks.spawn(async move {
            for _ in 0..INCREMENTS {
                match &locks {
                    None => increment(&counter).await,
                    Some(locks) => {
                        // Wait until the key "counter" is free. Waiters are served in order of arrival.
                        let guard = locks.lock("counter").await?;
                        increment(&counter).await;
                        // Dropping the guard also releases the lock, but only `release` reports a lost lock.
                        guard.release().await?;
                    }
                }
            }
            Ok::<_, lock_local::Error>(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(counter.load(Ordering::Relaxed))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    println!("{TASKS} tasks increment a shared counter, {INCREMENTS} times each.");

    let without_lock = race(None).await?;
    println!(
        "Without a lock, the counter reaches {without_lock}, because tasks overwrite each other's updates."
    );

    let locks = LocalLocker::new();
    let with_lock = race(Some(locks.clone())).await?;
    println!("With a lock, it reaches {with_lock}.");
    anyhow::ensure!(with_lock == TASKS * INCREMENTS, "updates were lost even though the lock was held");

    // Each key is an independent lock. Keys that are not in use take no memory.
    let order = locks.lock("orders/42").await?;
    let other = locks.try_lock("orders/43").await.optional()?;
    anyhow::ensure!(other.is_some() && locks.try_lock("orders/42").await.optional()?.is_none());
    drop((order, other));
    println!(
        "Locking orders/42 did not block orders/43. After releasing both, {} keys are in use.",
        locks.keys_in_use()
    );

    println!(
        "=> a lock prevents lost updates: {with_lock} of {} increments counted, but only {without_lock} without it",
        TASKS * INCREMENTS
    );
    Ok(())
}
