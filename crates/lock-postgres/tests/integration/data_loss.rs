//! A lock table that is dropped, emptied or restored while clients use it.

use crate::common::*;

/// Replaces the table with a copy that has all of its rows, as the restore of an earlier dump does.
const RESTORE: &str = "CREATE TABLE dump (LIKE lock_lease INCLUDING ALL); INSERT INTO dump TABLE lock_lease; \
                       UPDATE dump SET owner = NULL; DROP TABLE lock_lease CASCADE; \
                       ALTER TABLE dump RENAME TO lock_lease";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_loss_pauses_the_grants_of_all_clients() -> Result<()> {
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
            assert_paused(&contender, "the database has").await;
            let later = connect(&postgres, long_ttl()).await?;
            assert_paused(&later, "the database has").await;

            postgres.end_recovery_pause()?;
            let next = soon("the key after the pause", contender.lock(KEY)).await?;
            ensure!(next.fencing_token() > guard.fencing_token(), "{loss}: tokens increase");
            next.release().await?;
            let late = soon("an attempt without another pause", idle.try_lock("other")).await?;
            let identity = later.holder("other").await?.and_then(|holder| holder.identity);
            late.release().await?;
            ensure!(identity.is_some(), "{loss}: the name is stored again");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_client_detects_a_loss_that_left_the_functions() -> Result<()> {
    let postgres = Postgres::start()?;
    connect(&postgres, long_ttl()).await?;
    for table in ["lock_lease", "lock_fence_call"] {
        ensure!(postgres.sql(&format!("DROP TABLE {table}")).is_err(), "a generated migration must fail");
    }
    for loss in ["DROP TABLE lock_lease CASCADE", "TRUNCATE lock_lease", RESTORE] {
        postgres.sql(loss)?;
        assert_paused(&*connect(&postgres, long_ttl()).await?, "the database has").await;
        postgres.end_recovery_pause()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_that_cannot_repair_the_table_is_told_to_run_the_setup() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql(&setup_sql("dropped"))?;
    postgres.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA dropped TO app; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON dropped.lock_lease TO app",
    )?;
    let locks =
        PostgresLocker::connect(url_for_user(&postgres, "app") + "?schema=dropped", long_ttl()).await?;
    locks.lock(KEY).await?.release().await?;
    postgres.sql("DROP TABLE dropped.lock_lease CASCADE")?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Auth, "has no lock table");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_starts_the_pause_and_a_monitor_does_not() -> Result<()> {
    let postgres = Postgres::start()?;
    let holder = connect(&postgres, long_ttl().with_renew_every(Duration::from_millis(50))).await?;
    let monitor =
        PostgresLocker::connect_existing(postgres.url(), long_ttl()).await?.context("the table exists")?;
    let pause = "SELECT until > now() FROM lock_lease WHERE name = '%server'";
    let _guard = holder.lock(KEY).await?;
    postgres.sql(RESTORE)?;
    wait_for_sql(&postgres, pause, "t").await;

    holder.close().await;
    postgres.end_recovery_pause()?;
    postgres.restart()?;
    monitor.holder(KEY).await?;
    assert_eq!(postgres.sql(pause)?, "f");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewriting_the_table_does_not_count_as_data_loss() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    for maintenance in ["VACUUM FULL lock_lease", &setup_sql("public"), "DROP FUNCTION lock_acquire"] {
        postgres.sql(maintenance)?;
        locks.try_lock(KEY).await.context("the key is free")?.release().await?;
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
    Ok(locks.try_lock(KEY).await.context("the key is free")?.release().await?)
}
