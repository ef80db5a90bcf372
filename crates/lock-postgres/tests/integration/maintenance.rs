//! Servers that stall or reject writes while their connections stay open.

use lock_conformance::{HANG_TIMEOUT, eventually};
use test_cluster::{PgBouncer, scaled};

use crate::{common::*, connecting::Warnings};

async fn set(postgres: &Postgres, name: &str, value: &str) -> Result<()> {
    postgres.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
    postgres.sql("SELECT pg_reload_conf()")?;
    wait_for_sql(postgres, &format!("SHOW {name}"), value).await;
    Ok(())
}

fn short_timeout() -> Options {
    long_ttl().with_request_timeout(scaled(Duration::from_secs(1)))
}

/// Tries new keys until the error contains `cause`.
pub(crate) async fn wait_for_failure(locks: &PostgresLocker, cause: &str) {
    eventually(cause, HANG_TIMEOUT.get(), || async {
        let error = locks
            .try_lock(&rand::random::<u64>().to_string())
            .await
            .optional()
            .err()
            .context("it succeeded")?;
        assert!(error.is_transient(), "{error:?}");
        ensure!(error.to_string().contains(cause), error);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_stay_away_while_the_standby_is_down() -> Result<()> {
    let postgres = Postgres::start()?;
    let pooler = PgBouncer::start(&postgres)?;
    let urls = [postgres.url(), pooler.url()];
    let lockers = try_join_all(urls.iter().map(|url| PostgresLocker::connect(url, short_timeout()))).await?;
    set(&postgres, "synchronous_standby_names", "absent").await?;
    for (locks, url) in lockers.iter().zip(&urls) {
        wait_for_failure(locks, "synchronous standby").await;
        let newcomer = PostgresLocker::connect(url, short_timeout()).await;
        assert_rejected(newcomer, ErrorKind::Unavailable, "synchronous standby");
    }
    connect(&postgres, short_timeout().with_inspect_only(true)).await?.holders(None).await?;
    set(&postgres, "synchronous_standby_names", "").await?;
    for locks in &lockers {
        soon("a lock after the outage", locks.lock(KEY)).await?.release().await?;
    }
    Ok(())
}

/// Creates the lock table, and two users that can't see each other's activity. `deploy` can't even see its own.
fn create_users(postgres: &Postgres) -> Result<String> {
    postgres.sql(&format!(
        "{} CREATE ROLE app; GRANT ALL ON lock_lease TO app; CREATE ROLE temporary LOGIN IN ROLE app; \
         CREATE ROLE deploy LOGIN IN ROLE app; ALTER ROLE deploy SET role = app",
        setup_sql("public")
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_stay_away_even_if_the_waiting_commits_are_hidden() -> Result<()> {
    let postgres = Postgres::start()?;
    create_users(&postgres)?;
    let locks = PostgresLocker::connect(url_for_user(&postgres, "deploy"), short_timeout()).await?;
    set(&postgres, "synchronous_standby_names", "absent").await?;
    wait_for_failure(&locks, "synchronous standby").await;
    for user in ["deploy", "temporary"] {
        let newcomer = PostgresLocker::connect(url_for_user(&postgres, user), short_timeout()).await;
        assert_rejected(newcomer, ErrorKind::Unavailable, "synchronous standby");
    }
    set(&postgres, "synchronous_standby_names", "").await?;
    Ok(soon("a lock after the outage", locks.lock(KEY)).await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hidden_transactions_of_the_application_are_not_mistaken_for_waiting_commits() -> Result<()> {
    let primary = Postgres::start()?;
    create_users(&primary)?;
    let _standby = primary.standby()?;
    set(&primary, "synchronous_standby_names", "*").await?;
    let guard = connect(&primary, long_ttl()).await?.lock(KEY).await?;
    let fenced = format!("SELECT lock_fence('{KEY}', {})", token(&guard));
    let mut sessions = Vec::new();
    for work in [&fenced, &fenced, &setup_sql("public")] {
        let session = client(&primary).await?;
        session.batch_execute(&format!("BEGIN; {work}")).await?;
        sessions.push(session);
    }
    let blocked = client(&primary).await?;
    tokio::spawn(
        async move { blocked.batch_execute("UPDATE lock_lease SET ttl = ttl WHERE name = ''").await },
    );
    wait_for_sql(&primary, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1").await;
    PostgresLocker::connect(url_for_user(&primary, "deploy"), short_timeout()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_that_cannot_check_the_standby_is_warned() -> Result<()> {
    for object in ["pg_locks", "pg_stat_activity", "FUNCTION pg_lock_status"] {
        let primary = Postgres::start()?;
        let warnings = Warnings::about(&primary);
        create_users(&primary)?;
        primary.sql(&format!("REVOKE ALL ON {object} FROM PUBLIC"))?;
        let _standby = primary.standby()?;
        set(&primary, "synchronous_standby_names", "*").await?;
        for _ in 0..2 {
            connect_as(&primary, "deploy").await?;
        }
        assert_eq!(warnings.count("cannot check whether commits are waiting"), 1, "{object}");
        ensure!(!primary.log().contains("permission denied for view"), primary.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locker_follows_the_promoted_standby_of_a_running_primary() -> Result<()> {
    let primary = Postgres::start()?;
    primary.sql(&setup_sql("public"))?;
    let standby = primary.standby()?;
    set(&primary, "synchronous_standby_names", "*").await?;
    wait_for_sql(&primary, "SELECT sync_state FROM pg_stat_replication", "sync").await;
    let url = format!("postgres://postgres@{},{}", primary.address(), standby.address());
    let locks = PostgresLocker::connect(url, short_timeout()).await?;
    let guard = locks.lock(KEY).await?;
    standby.promote()?;
    assert_paused(&locks, "has failed over").await;
    Ok(guard.release().await?)
}

/// The trigger imitates a disk that hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_statements_occupy_four_connections() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, short_timeout()).await?;
    postgres.sql(
        "CREATE TABLE hangs AS SELECT; \
         CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS \
           'BEGIN WHILE EXISTS (SELECT FROM public.hangs) LOOP PERFORM pg_sleep(0.2); END LOOP; RETURN NEW; END'; \
         CREATE TRIGGER hang BEFORE INSERT ON lock_lease FOR EACH ROW EXECUTE FUNCTION hang()",
    )?;
    wait_for_failure(&locks, "are stuck").await;
    wait_for_sql(&postgres, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'", "4").await;
    postgres.sql("DELETE FROM hangs")?;
    Ok(soon("a lock after the stall", locks.lock(KEY)).await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_mode_is_a_transient_error() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    set(&postgres, "default_transaction_read_only", "on").await?;
    wait_for_failure(&locks, "default_transaction_read_only").await;
    let election = soon("the election", locks.lead(KEY, async |_| {}));
    let (elected, repaired) =
        tokio::join!(biased; election, set(&postgres, "default_transaction_read_only", "off"));
    repaired?;
    Ok(elected?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_can_lose_a_lock_are_rejected() -> Result<()> {
    let postgres = Postgres::start()?;
    set(&postgres, "synchronous_commit", "local").await?;
    connect(&postgres, long_ttl()).await?;
    postgres.sql("ALTER TABLE lock_lease SET UNLOGGED")?;
    assert_rejected(connect(&postgres, long_ttl()).await, ErrorKind::UnsafeConfig, "SET LOGGED");
    postgres
        .sql("ALTER TABLE lock_lease SET LOGGED; UPDATE lock_lease SET ttl = 0 WHERE name = '%server'")?;

    let locks = connect(&postgres, Options::default().with_ttl(scaled(Duration::from_secs(4)))).await?;
    set(&postgres, "synchronous_standby_names", "absent").await?;
    let cause = "synchronous_commit is local";
    assert_rejected(connect(&postgres, long_ttl()).await, ErrorKind::UnsafeConfig, cause);
    let cycles = async {
        loop {
            locks.lock(KEY).await?.release().await?;
        }
    };
    assert_rejected::<()>(soon("a running locker to notice", cycles).await, ErrorKind::UnsafeConfig, cause);
    Ok(())
}
