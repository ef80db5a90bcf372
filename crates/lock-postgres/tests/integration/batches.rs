//! A row that is blocked or denied only affects its own lock, although requests are batched.

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_conformance::{assert_held_for, hold_many};
use test_cluster::{PgBouncer, scaled};

use crate::common::*;

fn short_ttl() -> Options {
    Options::default().with_ttl(scaled(Duration::from_secs(6)))
}

/// Waits until the first of `guards` is lost, and checks that the others outlast it.
async fn assert_only_first_is_lost(guards: &[LockGuard]) {
    soon("the loss", guards[0].lost()).await;
    assert_held_for(&guards[1..], scaled(Duration::from_secs(2))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_renewal_costs_no_other_lock() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, short_ttl()).await?;
    let guards = hold_many(&locks, 1000).await?;
    postgres.sql(&format!(
        "ALTER TABLE lock_lease ADD CHECK (name <> 'lock:{}') NOT VALID",
        guards[0].key().as_str()
    ))?;
    assert_only_first_is_lost(&guards).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_renewal_costs_no_other_lock() -> Result<()> {
    let postgres = Postgres::start()?;
    let pool = PgBouncer::start(&postgres)?;
    connect(&postgres, long_ttl()).await?;
    let check = async |url: String, name: &str, is_shared: bool| -> Result<()> {
        let locks = PostgresLocker::connect(url, short_ttl()).await?;
        let lock = async |number: usize| {
            let key = format!("{name}/{number}");
            if is_shared { locks.lock_shared(&key).await } else { locks.lock(&key).await }
        };
        // A renewal locks the rows in the order of their names, so it has locked most of the others when it blocks.
        let guards = try_join_all((10..60).rev().map(lock)).await?;
        let operator = client(&postgres).await?;
        operator
            .batch_execute(&format!("BEGIN; DELETE FROM lock_lease WHERE name = 'lock:{name}/59'"))
            .await?;
        assert_only_first_is_lost(&guards).await;
        Ok(())
    };
    tokio::try_join!(
        check(postgres.url(), "writers", false),
        check(postgres.url(), "readers", true),
        check(pool.url(), "pooled writers", false),
        check(pool.url(), "pooled readers", true),
    )
    .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_release_fails_no_other_release() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl().with_request_timeout(scaled(Duration::from_secs(3)))).await?;
    let guards = hold_many(&locks, 10).await?;
    let blocked: String = guards[5].key().as_str().to_owned();
    let operator = client(&postgres).await?;
    operator.batch_execute(&format!("BEGIN; DELETE FROM lock_lease WHERE name = 'lock:{blocked}'")).await?;
    let release = async |guard: LockGuard| (guard.key().as_str() == blocked, guard.release().await);
    let releases: FuturesUnordered<_> = guards.into_iter().map(release).collect();
    for (is_blocked, result) in soon("the other releases", releases.take(9).collect::<Vec<_>>()).await {
        ensure!(!is_blocked && result.is_ok(), "{result:?}");
    }
    Ok(())
}

/// A batch of acquires locks the existing rows first, and then inserts the missing ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_of_acquires_and_cleanups_do_not_deadlock() -> Result<()> {
    let postgres = Postgres::start()?;
    connect(&postgres, long_ttl()).await?.lock("old").await?.release().await?;
    let (acquires, cleanups) = tokio::try_join!(client(&postgres), client(&postgres))?;
    let acquire = |key: &str| format!("SELECT lock_acquire('{{lock:{key}}}', '{{{key}}}', 1000)");
    acquires.batch_execute(&format!("BEGIN; {}", acquire("old"))).await?;
    let cleanup = tokio::spawn(async move {
        cleanups.execute(&undo_sql(), &[&vec!["lock:new", "lock:old"], &vec!["first", "second"]]).await
    });
    wait_for_sql(&postgres, "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'", "1")
        .await;
    acquires.batch_execute(&format!("{}; COMMIT", acquire("new"))).await?;
    cleanup.await??;
    Ok(())
}
