//! Standbys, crashes, clocks, isolation levels and delayed requests.

use lock_conformance::take_turns;
use lock_postgres::{AnyLocker, Key};
use test_cluster::scaled;

use crate::common::*;

const HELD: &str = "SELECT count(*) FROM lock_lease WHERE owner IS NOT NULL";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_grants_nothing_until_promoted() -> Result<()> {
    let primary = Postgres::start()?;
    let guard = connect(&primary, long_ttl()).await?.lock(KEY).await?;
    let standby = primary.standby()?;
    let result = connect(&standby, long_ttl()).await;
    assert_rejected(result, ErrorKind::Unavailable, "is a standby");

    let both =
        format!("postgresql://postgres@127.0.0.1:{},127.0.0.1:{}/postgres", standby.port(), primary.port());
    let locks =
        PostgresLocker::connect(&both, Options::default().with_ttl(scaled(Duration::from_secs(30)))).await?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_none(), "the key is held");
    let other = locks.lock("orders/43").await?;
    wait_for_sql(&standby, HELD, "2").await;
    primary.kill()?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "");
    standby.promote()?;
    assert_paused(&locks, "has failed over").await;
    standby.end_recovery_pause()?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_none(), "the lock was replicated to the standby");
    other.verify().await?;
    other.release().await?;
    standby.sql("UPDATE lock_lease SET owner = NULL")?;
    ensure!(locks.lock(KEY).await?.fencing_token() > guard.fencing_token(), "tokens increase");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_fails_if_the_wait_for_the_standby_is_cancelled() -> Result<()> {
    let postgres = Postgres::durable()?;
    // The server reports the cancellation as a warning, which this would suppress.
    postgres.sql("ALTER ROLE postgres SET client_min_messages = error")?;
    let options = long_ttl().with_request_timeout(scaled(Duration::from_secs(60)));
    let locks = connect(&postgres, options).await?;
    postgres.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'")?;
    postgres.restart()?;
    let attempt = tokio::spawn(async move { locks.try_lock(KEY).await.optional() });
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    becomes("the end of the acquire", true, || postgres.sql(cancel).map(|_| attempt.is_finished())).await;
    assert_rejected(attempt.await?, ErrorKind::Unavailable, "synchronous standby");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_survive_crashes_with_synchronous_commit_off() -> Result<()> {
    let postgres = Postgres::durable()?;
    postgres.sql("ALTER ROLE postgres SET synchronous_commit = off")?;
    let locks = connect(&postgres, long_ttl()).await?;
    for number in 0..5 {
        let guard = locks.lock(&format!("orders/{number}")).await?;
        postgres.restart()?;
        guard.verify().await?;
        // A dropped guard is released in the background. That could connect while the server is starting up again, and
        // the next `verify` would share the failure of that connection attempt.
        guard.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_exclusion_holds_at_every_isolation_level() -> Result<()> {
    let postgres = Postgres::start()?;
    for level in ["read committed", "repeatable read", "serializable"] {
        postgres.sql(&format!("ALTER ROLE postgres SET default_transaction_isolation = '{level}'"))?;
        let lockers = try_join_all((0..4).map(|_| connect(&postgres, long_ttl()))).await?;
        take_turns(lockers.into_iter().map(AnyLocker::from).collect(), &Key::new(level)?, 50).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backward_clock_step_does_not_extend_a_lease() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    postgres.sql(&format!("SELECT lock_acquire('{{lock:{KEY}}}', '{{dead}}', 1000)"))?;
    // This simulates a clock that jumps backward.
    postgres.sql("UPDATE lock_lease SET until = until + interval '1 hour' WHERE name <> ''")?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_none(), "the holder may still be alive");
    Ok(soon("the key of a dead holder", locks.lock(KEY)).await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resent_resume_waits_for_its_first_request() -> Result<()> {
    let postgres = Postgres::start()?;
    let proxy = Proxy::start(postgres.address())?;
    let locks =
        PostgresLocker::connect(format!("postgres://postgres@{}", proxy.address()), long_ttl()).await?;
    locks.lock(KEY).await?.detach("job", Duration::from_secs(600)).await?;
    postgres.sql(
        "CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(2); RETURN NULL; END'; \
         CREATE TRIGGER stall AFTER UPDATE ON lock_lease FOR EACH ROW WHEN (NEW.token > OLD.token) \
         EXECUTE FUNCTION stall()",
    )?;
    let resume = tokio::spawn(async move { locks.resume(KEY, "job").await });
    wait_for_sql(&postgres, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'", "1").await;
    proxy.reset_all();
    Ok(resume.await??.release().await?)
}
