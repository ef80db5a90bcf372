//! A lock table that is dropped, emptied or restored while clients use it.

use crate::common::*;

/// Makes a pause after data loss look as if it had started two hours ago.
const END_PAUSE: &str = "UPDATE lock_lease SET until = until - interval '2 hours' WHERE name = '%table'";

/// Replaces the table with a copy that has all of its rows, as the restore of an earlier dump does.
const RESTORE: &str = "CREATE TABLE dump (LIKE lock_lease INCLUDING ALL); INSERT INTO dump TABLE lock_lease; \
                       UPDATE dump SET owner = NULL; DROP TABLE lock_lease; ALTER TABLE dump RENAME TO lock_lease";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_loss_pauses_grants_for_one_ttl() -> Result<()> {
    let postgres = Postgres::start()?;
    let drop_schema = "DROP SCHEMA public CASCADE; CREATE SCHEMA public";
    let delete = "DELETE FROM lock_lease WHERE name <> ''";
    for loss in [drop_schema, "TRUNCATE lock_lease", delete, RESTORE] {
        // A client that connects after the loss cannot know of it, and may set the table up before others detect it.
        for has_new_client in [false, true] {
            let (holder, contender, idle) = tokio::try_join!(
                connect(&postgres, long_ttl()),
                connect(&postgres, long_ttl()),
                connect(&postgres, long_ttl().with_name("idle"))
            )?;
            let guard = holder.lock(KEY).await?;
            postgres.sql(loss)?;
            if has_new_client {
                connect(&postgres, long_ttl()).await?;
            }
            ensure!(contender.try_lock(KEY).await?.is_none(), "{loss}: the holder may still be working");
            let later = connect(&postgres, long_ttl()).await?;
            ensure!(
                later.try_lock("other").await?.is_none(),
                "{loss}: the pause applies to all clients and keys"
            );

            postgres.sql(END_PAUSE)?;
            let next = soon("the key after the pause", contender.lock(KEY)).await?;
            ensure!(next.fencing_token() > guard.fencing_token(), "{loss}: tokens increase");
            next.release().await?;
            let late: Option<LockGuard> = idle.try_lock("other").await?;
            let identity = later.holder("other").await?.and_then(|holder| holder.identity);
            late.context("a client that notices the loss late must not start another pause")?
                .release()
                .await?;
            ensure!(identity.is_some(), "{loss}: the name is stored again");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_that_cannot_repair_the_table_warns_once_about_its_loss() -> Result<()> {
    lock_conformance::log::capture();
    let postgres = Postgres::start()?;
    postgres.sql(&setup_sql("dropped"))?;
    postgres.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA dropped TO app; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON dropped.lock_lease TO app",
    )?;
    let locks =
        PostgresLocker::connect(url_for_user(&postgres, "app") + "?schema=dropped", long_ttl()).await?;
    locks.lock(KEY).await?.release().await?;
    postgres.sql("DROP TABLE dropped.lock_lease")?;
    for _ in 0..2 {
        assert_rejected(locks.try_lock(KEY).await, ErrorKind::Auth, "has no lock table");
    }
    let warnings = lock_conformance::log::warnings_containing("\"dropped\" was dropped, emptied or restored");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_starts_the_pause_and_a_monitor_does_not() -> Result<()> {
    let postgres = Postgres::start()?;
    let holder = connect(&postgres, long_ttl().with_renew_every(Duration::from_millis(50))).await?;
    let monitor =
        PostgresLocker::connect_existing(postgres.url(), long_ttl()).await?.context("the table exists")?;
    let pause = "SELECT ttl FROM lock_lease WHERE name = '%table'";
    let _guard = holder.lock(KEY).await?;
    postgres.sql(RESTORE)?;
    wait_for_sql(&postgres, pause, "3600000").await;

    postgres.sql("UPDATE lock_lease SET ttl = 0 WHERE name = '%table'")?;
    postgres.restart()?;
    monitor.holder(KEY).await?;
    assert_eq!(postgres.sql(pause)?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewriting_the_table_does_not_count_as_data_loss() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    for maintenance in ["VACUUM FULL lock_lease", &setup_sql("public"), "DROP FUNCTION lock_acquire"] {
        postgres.sql(maintenance)?;
        locks.try_lock(KEY).await?.context("the key is free")?.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_without_primary_key_is_rejected() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    postgres.sql("ALTER TABLE lock_lease DROP CONSTRAINT lock_lease_pkey")?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::UnsafeConfig, "has no primary key");
    assert_rejected(connect(&postgres, long_ttl()).await, ErrorKind::UnsafeConfig, "has no primary key");
    postgres.sql("ALTER TABLE lock_lease ADD PRIMARY KEY (name)")?;
    Ok(locks.try_lock(KEY).await?.context("the key is free")?.release().await?)
}
