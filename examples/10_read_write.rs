//! Tutorial 10: a read-write lock on a single Redis server.
//!
//! Four auditors keep adding up two accounts, while a clerk moves money from one to the other. The auditors must not
//! see half of a transfer, but they have no reason to wait for each other, so they use `lock_shared`. The clerk uses
//! the ordinary `lock`. Although there is always an auditor reading, the clerk gets its turn, because a waiting writer
//! stops new readers.
//!
//! Run it with `cargo xtask tutorial 10`. To use your own Redis server, set `LOCK_TEST_REDIS` to its URL.

use std::{
    env,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use lock_setnx::{LockGuard, OptionalExt, Options, SetnxLocker};
use tokio::time;

const AUDITORS: u32 = 4;
const TRANSFERS: u32 = 3;
const TOTAL: u64 = 100;

/// How long an audit or a transfer takes.
const WORK: Duration = Duration::from_millis(100);

/// The accounts. In a real application, they would be in a database.
static CHECKING: AtomicU64 = AtomicU64::new(TOTAL);
static SAVINGS: AtomicU64 = AtomicU64::new(0);

static IS_DONE: AtomicBool = AtomicBool::new(false);

/// Adds up the accounts again and again until the clerk is done, and returns the number of audits.
async fn run_auditor(locks: &SetnxLocker, number: u32) -> Result<u32> {
    // The auditors start at different times, so that their locks always overlap.
    time::sleep(WORK * number / AUDITORS).await;
    let mut audits: u32 = 0;
    while !IS_DONE.load(SeqCst) {
        let audit = async |_: &LockGuard| {
            let checking: u64 = CHECKING.load(SeqCst);
            time::sleep(WORK).await;
            anyhow::Ok(checking + SAVINGS.load(SeqCst))
        };
        let sum: u64 = locks.with_lock_shared("accounts", audit).await?;
        ensure!(sum == TOTAL, "auditor {number} saw half of a transfer: the accounts added up to {sum}");
        audits += 1;
    }
    Ok(audits)
}

async fn run_clerk(locks: &SetnxLocker) -> Result<()> {
    for _ in 0..TRANSFERS {
        time::sleep(3 * WORK).await;
        let started_at = Instant::now();
        let transfer = async |_: &LockGuard| {
            println!(
                "  The clerk gets the lock after {} ms, and moves 10.",
                started_at.elapsed().as_millis()
            );
            CHECKING.fetch_sub(10, SeqCst);
            time::sleep(WORK).await;
            SAVINGS.fetch_add(10, SeqCst);
            anyhow::Ok(())
        };
        locks.with_lock("accounts", transfer).await?;
    }
    IS_DONE.store(true, SeqCst);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("LOCK_TEST_REDIS").unwrap_or_else(|_| "redis://127.0.0.1:6379".to_owned());
    let options = Options::default().with_prefix(examples::prefix("tutorial10"));
    // Each client has its own locker, as if it ran on its own machine.
    let connect = || SetnxLocker::connect(url.clone(), options.clone());
    let clerk = connect().await?;
    let auditors: Vec<SetnxLocker> = try_join_all((0..AUDITORS).map(|_| connect())).await?;

    println!("{AUDITORS} auditors hold a shared lock on the same key at the same time.");
    let readers: Vec<LockGuard> =
        try_join_all(auditors.iter().map(|locks| locks.lock_shared("accounts"))).await?;
    let reader_token = readers.iter().map(LockGuard::fencing_token).max().context("no readers")?;
    ensure!(
        clerk.try_lock("accounts").await.optional()?.is_none(),
        "the clerk locked the key while it had readers"
    );
    println!("  The clerk's `try_lock` fails with `Busy` until the last of them has released it.");
    try_join_all(readers.into_iter().map(LockGuard::release)).await?;
    let writer = clerk.try_lock("accounts").await.context("the key is still locked")?;
    let writer_token = writer.fencing_token();
    ensure!(
        writer_token > reader_token,
        "the clerk's token {writer_token} is not larger than a reader's token {reader_token}"
    );
    println!(
        "  Readers have fencing tokens too. Their largest was {reader_token}, and the clerk's is {writer_token}.\n"
    );
    writer.release().await?;

    println!(
        "Now the auditors read without a break, for {WORK:?} each, and the clerk makes {TRANSFERS} transfers."
    );
    let audits = try_join_all(auditors.iter().zip(0..).map(|(locks, number)| run_auditor(locks, number)));
    let work = async { tokio::try_join!(audits, run_clerk(&clerk)) };
    let result = time::timeout(Duration::from_secs(60), work).await;
    let (audits, ()): (Vec<u32>, ()) = result.context("timed out waiting for the clerk's transfers")??;
    println!(
        "=> {} audits shared the lock and none saw half of a transfer; the writer got all {TRANSFERS} of its turns",
        audits.iter().sum::<u32>()
    );
    Ok(())
}
