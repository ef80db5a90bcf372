//! The queue of a semaphore.

use lock_conformance::{HANG_TIMEOUT, eventually};
use lock_postgres::Permit;

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_permit_is_skipped_until_its_transaction_ends() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let user = client(&postgres).await?;
    let permits = locks.permits("gpu", 2);
    let acquire = || {
        let permits = permits.clone();
        tokio::spawn(async move { permits.acquire().await })
    };
    let expect_waiters = async |count: usize| {
        eventually("the number of waiters", HANG_TIMEOUT.get(), || async {
            let holder =
                locks.holder("gpu#permit1").await.expect("the server responds").expect("the key is held");
            if holder.waiting == Some(count) { Ok(()) } else { Err(format!("{holder:?}")) }
        })
        .await;
    };
    let fenced = locks.lock("gpu#permit0").await?;
    let other = locks.lock("gpu#permit1").await?;
    user.batch_execute(&format!("BEGIN; SELECT lock_fence('gpu#permit0', {})", token(&fenced))).await?;
    let first = acquire();
    expect_waiters(1).await;
    fenced.release().await?;
    other.release().await?;
    let first: Permit = soon("the other permit", first).await??;
    assert_eq!(first.slot(), 1);
    expect_waiters(0).await;
    ensure!(permits.try_acquire().await.optional()?.is_none(), "one permit is held, and the other is fenced");

    let second = acquire();
    expect_waiters(1).await;
    user.batch_execute("COMMIT").await?;
    assert_eq!(soon("the permit that was fenced", second).await??.slot(), 0);

    // The queue can't derive the shortened names of these permits.
    let name: String = "x".repeat(989);
    locks.permits(&name, 64).acquire().await?.release().await?;
    assert_rejected(locks.permits(&name, 65).acquire().await, ErrorKind::Unsupported, "too long");
    Ok(locks.permits(&name[5..], 10_000).acquire().await?.release().await?)
}
