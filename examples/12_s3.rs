//! Tutorial 12: a lock in an S3 bucket, and what happens after its holder crashes.
//!
//! The lock is a small object, which clients update with conditional writes. S3 doesn't expire it, and we don't trust
//! clocks to agree, so a client must see the object unchanged for one TTL before it takes over. `try_lock` normally
//! returns immediately, but it waits that long if the holder has stopped renewing. Otherwise, a job that cron starts
//! would never run again after a crash.
//!
//! Run it with `cargo xtask tutorial 12`. To use your own bucket, set `LOCK_TEST_S3` to a URL such as
//! `s3://bucket/path`. The example leaves a few small objects there.

use std::{env, process, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_object::{ObjectLocker, OptionalExt, Options};
use tokio::{
    process::Command,
    time::{self, Instant},
};

/// Each renewal is a write that you pay for, so use 30 seconds or more in production.
const TTL: Duration = Duration::from_secs(5);

/// Connects like a new process, which has never seen the lock before.
async fn connect(url: &str, prefix: &str) -> Result<ObjectLocker> {
    Ok(ObjectLocker::connect(url, Options::default().with_ttl(TTL).with_prefix(prefix)).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("LOCK_TEST_S3").context("set LOCK_TEST_S3, or run `cargo xtask tutorial 12`")?;
    if let Some(prefix) = env::args().nth(1) {
        let locks = connect(&url, &prefix).await?;
        let guard = locks.lock("backup").await?;
        println!("  cleo starts the backup with fencing token {}, and crashes", guard.fencing_token());
        process::exit(0); // this doesn't release the lock
    }

    let prefix = examples::prefix("tutorial12");
    let anna = connect(&url, &prefix).await?;
    let bela = connect(&url, &prefix).await?;
    println!(
        "The lock \"backup\" is the object {}.\n\nWhile the holder is alive:",
        anna.object_name("backup")?
    );
    let first = anna.lock("backup").await?;
    println!("  anna starts the backup with fencing token {}", first.fencing_token());
    let started = Instant::now();
    ensure!(bela.try_lock("backup").await.optional()?.is_none(), "two clients hold the lock");
    println!("  bela's try_lock fails with Busy after {:.1?}", started.elapsed());
    first.release().await?;

    println!("\nAfter the holder has crashed:");
    ensure!(Command::new(env::current_exe()?).arg(&prefix).status().await?.success(), "cleo failed");
    time::sleep(TTL + Duration::from_secs(1)).await; // until cron starts the job again
    let dana = connect(&url, &prefix).await?;
    let started = Instant::now();
    let last = dana.try_lock("backup").await.context("the crashed holder still has the lock")?;
    let waited = started.elapsed();
    println!("  dana's try_lock watches the object, and then gets fencing token {}", last.fencing_token());
    last.release().await?;
    println!(
        "=> try_lock left a live holder alone, and took over from a crashed one after {waited:.1?} (TTL {TTL:?})"
    );
    Ok(())
}
