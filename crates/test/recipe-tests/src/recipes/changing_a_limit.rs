//! The recipe "Changing a limit".

use anyhow::Context;

include!(concat!(env!("OUT_DIR"), "/changing_a_limit.rs"));

/// Starts two jobs while the semaphore is paused, and exits when both have a permit.
pub(crate) fn main() -> anyhow::Result<()> {
    crate::call(async |locks| {
        let permits = lock_setnx::AnyLocker::from(locks.clone()).permits("jobs", 1);
        permits.set_count(0)?;
        let jobs = async { tokio::try_join!(start_job(&permits), start_job(&permits)) };
        tokio::select! {
            held = jobs => held.map(drop),
            () = follow_limit(permits.clone()) => Ok(()),
        }
    })
}

async fn start_job(permits: &Permits) -> anyhow::Result<lock_setnx::Permit> {
    let permit = permits.acquire().await?;
    println!("using permit {}", permit.slot());
    Ok(permit)
}

async fn load_limit() -> anyhow::Result<usize> {
    let line = crate::INPUT.lock().await.recv().await;
    Ok(line.context("stdin is closed")?.parse()?)
}
