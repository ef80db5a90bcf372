//! Tutorial 02: `try_lock`, and why you shouldn't call it in a loop.
//!
//! Use `try_with_lock` or `try_lock` to skip work that another task is already doing. To wait, call `lock`. Spinning
//! on `try_lock` leads to *livelock*: the retries use so much CPU time that the holder makes little progress.
//!
//! Run it with `cargo xtask tutorial 02`. It doesn't need a server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use lock_local::{AnyLocker, LocalLocker, LockGuard, OptionalExt};
use lock_trylock::TryLocker;
use rustix::time::{ClockId, clock_gettime};
use tokio::{task, time};

const CONTENDERS: u64 = 200;

/// The critical section: ten chunks of computation, yielding to other tasks after each one.
async fn job() {
    for chunk in 0..10_u64 {
        std::hint::black_box((0..20_000).fold(chunk, |sum, number| std::hint::black_box(sum ^ number)));
        task::yield_now().await;
    }
}

/// Retries `try_lock` in a busy loop. Don't do this in your own code.
async fn spin(locks: &AnyLocker, attempts: &AtomicU64) -> lock_local::Result<LockGuard> {
    loop {
        attempts.fetch_add(1, Relaxed);
        if let Some(guard) = locks.try_lock("machine").await.optional()? {
            return Ok(guard);
        }
        task::yield_now().await; // Without this, two spinning tasks would starve the holder completely.
    }
}

/// Runs the competing tasks for one second, prints the results, and returns the number of completed jobs.
async fn contend(label: &str, locks: AnyLocker, should_spin: bool) -> u64 {
    let attempts = Arc::new(AtomicU64::new(0));
    let jobs = Arc::new(AtomicU64::new(0));
    let cpu = || clock_gettime(ClockId::ProcessCPUTime);
    let cpu_before = cpu();
    let deadline = Instant::now() + Duration::from_secs(1);
    let mut contenders = task::JoinSet::new();
    for _ in 0..CONTENDERS {
        let attempts = Arc::clone(&attempts);
        let jobs = Arc::clone(&jobs);
        let locks = locks.clone();
        contenders.spawn(async move {
            while Instant::now() < deadline {
                let _guard = if should_spin {
                    spin(&locks, &attempts).await?
                } else {
                    attempts.fetch_add(1, Relaxed);
                    locks.lock("machine").await?
                };
                job().await;
                jobs.fetch_add(1, Relaxed);
            }
            Ok::<_, lock_local::Error>(())
        });
    }
    time::sleep_until(deadline.into()).await;
    let attempts = attempts.load(Relaxed);
    let jobs = jobs.load(Relaxed);
    let cpu_seconds = Duration::try_from(cpu() - cpu_before).unwrap_or_default().as_secs_f64();
    let per_job = cpu_seconds * 1000.0 / jobs.max(1) as f64;
    println!(
        "{label:<24} {attempts:>10} attempts {jobs:>6} jobs {cpu_seconds:>6.2} s CPU {per_job:>8.2} ms CPU per job"
    );
    jobs
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let locks = TryLocker::new();
    let report = locks.try_lock("nightly-report").await?;
    if locks.try_lock("nightly-report").await.optional()?.is_none() {
        println!("The nightly report is already running, so try_lock fails with Busy and we skip it.\n");
    }
    drop(report);

    println!("{CONTENDERS} tasks compete for one lock for one second:");
    let spin_jobs = contend("spinning on try_lock", locks.into(), true).await;
    let queued_jobs = contend("waiting with lock", LocalLocker::new().into(), false).await;
    println!("Spinning spends CPU time on failed attempts, which slows down the task that holds the lock.");
    println!(
        "=> livelock: {spin_jobs} jobs completed when spinning, and {queued_jobs} when waiting in a queue"
    );
    Ok(())
}
