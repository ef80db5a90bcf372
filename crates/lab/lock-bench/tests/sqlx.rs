//! The `sqlx` example in the README of `lock-postgres`. It is tested here because this crate already builds `sqlx`.

use anyhow::Result;
use lock_postgres::{OptionalExt, Options, PostgresLocker};
use sqlx::PgPool;
use test_cluster::Postgres;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_fence_works_with_a_sqlx_pool() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = PostgresLocker::connect(postgres.url(), Options::default()).await?;
    let pool = PgPool::connect(&postgres.url()).await?;
    let guard = locks.lock("orders/42").await?;
    let token = i64::from(guard.fencing_token());
    let fence = || sqlx::query("SELECT lock_fence($1, $2)").bind("orders/42").bind(token);

    let mut transaction = pool.begin().await?;
    fence().execute(&mut *transaction).await?;
    guard.release().await?;
    assert!(locks.try_lock("orders/42").await.optional()?.is_none(), "the transaction is still open");
    transaction.commit().await?;

    let _next = locks.try_lock("orders/42").await?;
    let error = fence().execute(&mut *pool.begin().await?).await.expect_err("the token is stale");
    assert_eq!(error.as_database_error().and_then(|error| error.code()).as_deref(), Some("LOST0"));
    Ok(())
}
