//! The queue of a semaphore.

use lock_conformance::{HANG_TIMEOUT, eventually};
use lock_postgres::{Permit, Permits};

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_permit_is_skipped_until_its_transaction_ends() -> Result<()> {
    let postgres: Postgres = Postgres::start()?;
    let (locks, user): (PostgresLocker, Client) =
        (connect(&postgres, lasting()).await?, client(&postgres).await?);
    let permits: Permits<_> = locks.permits("gpu", 2);
    let acquire = || {
        let permits: Permits<_> = permits.clone();
        tokio::spawn(async move { permits.acquire().await })
    };
    let waiting = async |count: usize| {
        eventually("the number of waiters", HANG_TIMEOUT.get(), || async {
            let holder = locks.holder("gpu#permit1").await.expect("the server responds").expect("it is held");
            if holder.waiting == Some(count) { Ok(()) } else { Err(format!("{holder:?}")) }
        })
        .await;
    };
    let (fenced, other): (LockGuard, LockGuard) =
        (locks.lock("gpu#permit0").await?, locks.lock("gpu#permit1").await?);
    user.batch_execute(&format!("BEGIN; SELECT lock_fence('gpu#permit0', {})", token(&fenced))).await?;
    let first = acquire();
    waiting(1).await;
    fenced.release().await?;
    other.release().await?;
    let first: Permit = soon("the other permit", first).await??;
    assert_eq!(first.slot(), 1);
    waiting(0).await;
    ensure!(permits.try_acquire().await?.is_none(), "one permit is held, and the other is fenced");

    let second = acquire();
    waiting(1).await;
    user.batch_execute("COMMIT").await?;
    assert_eq!(soon("the permit that was fenced", second).await??.slot(), 0);

    // The queue can't derive the shortened names of these permits.
    let name: String = "x".repeat(989);
    locks.permits(&name, 64).acquire().await?.release().await?;
    assert_rejected(locks.permits(&name, 65).acquire().await, ErrorKind::Unsupported, "too long");
    Ok(locks.permits(&name[5..], 10_000).acquire().await?.release().await?)
}
