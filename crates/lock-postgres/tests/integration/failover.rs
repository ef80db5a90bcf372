//! The recovery pause after a failover or a restart, and how a locker finds the new primary.

use test_cluster::{PgBouncer, scaled};

use crate::common::*;

/// Starts a durable server with the lock table, and the role `app` with the documented permissions.
fn primary() -> Result<Postgres> {
    let postgres = Postgres::durable()?;
    postgres.sql(&setup_sql("public"))?;
    postgres.sql("CREATE ROLE app LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON lock_lease TO app")?;
    Ok(postgres)
}

fn url(port: u16) -> String {
    format!("postgres://app@127.0.0.1:{port}/postgres")
}

fn promoted_copy(primary: &Postgres) -> Result<Postgres> {
    let standby = primary.standby()?;
    standby.promote().map(|()| standby)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_standby_only_keeps_the_locks_that_it_has() -> Result<()> {
    let old = primary()?;
    let address = Proxy::start(old.address())?;
    let locks = PostgresLocker::connect(url(address.port()), long_ttl()).await?;
    let (replicated, to_detach) = (locks.lock("replicated").await?, locks.lock("detached").await?);
    let new = promoted_copy(&old)?;
    let missed = locks.lock(KEY).await?;
    address.retarget(new.address());
    old.kill()?;

    assert_paused(&locks, "has failed over").await;
    let newcomer = PostgresLocker::connect(url(new.port()), Options::default()).await?;
    let left = assert_paused(&newcomer, "has failed over").await.retry_after();
    ensure!(left > Some(Duration::from_secs(200)), "the longest TTL counts, up to five minutes: {left:?}");
    replicated.verify().await?;
    replicated.release().await?;
    to_detach.detach("job", Duration::from_secs(600)).await?;
    let reader = locks.lock_shared_timeout(KEY, Duration::from_millis(100)).await.optional();
    ensure!(reader.is_err_and(|error| error.is_recovery_pause()), "a reader must wait too");
    let impatient = PostgresLocker::connect(url(new.port()), long_ttl().with_recovery_pause(false)).await?;
    impatient.try_lock("other").await.context("this locker skips the pause")?.release().await?;

    let resumed = time::timeout(Duration::from_millis(300), locks.resume("detached", "job")).await;
    ensure!(!matches!(resumed, Ok(Ok(_))), "the lost data may have had another resume");

    let attempt = tokio::spawn(async move { newcomer.try_lock(KEY).await.optional() });
    new.end_recovery_pause()?;
    let next = soon("the key after the pause", attempt).await??.context("a pause is not a busy key")?;
    ensure!(next.fencing_token() > missed.fencing_token(), "tokens increase");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_behind_a_pooler_causes_a_pause() -> Result<()> {
    let old = primary()?;
    let address = Proxy::start(old.address())?;
    let pooler = PgBouncer::at(address.port(), "", &["server_login_retry = 1"])?;
    let locks = PostgresLocker::connect(pooler.url(), long_ttl()).await?;
    let new = promoted_copy(&old)?;
    address.retarget(new.address());
    old.kill()?;
    assert_paused(&locks, "has failed over").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_only_causes_a_pause_if_commits_may_be_lost() -> Result<()> {
    let durable = primary()?;
    let locks = PostgresLocker::connect(url(durable.port()), long_ttl()).await?;
    durable.restart()?;
    locks.lock_timeout(KEY, scaled(Duration::from_secs(10))).await?.release().await?;

    // Without the timeline, a restart looks like a failover. Roles that differ in this must not pause each other.
    durable.sql("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC")?;
    for url in [url(durable.port()), durable.url(), url(durable.port())] {
        let locks = PostgresLocker::connect(url, long_ttl()).await?;
        locks.lock_timeout(KEY, scaled(Duration::from_secs(10))).await?.release().await?;
    }
    durable.restart()?;
    assert_paused(&locks, "has failed over").await;

    let without_fsync = Postgres::start()?;
    connect(&without_fsync, long_ttl()).await?;
    without_fsync.restart()?;
    assert_paused(&*connect(&without_fsync, long_ttl()).await?, "has restarted").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lockers_leave_a_former_primary_that_keeps_their_sessions() -> Result<()> {
    // Both servers get the same timeline, so only the address shows which one is current.
    let (first, ttl) = (primary()?, scaled(Duration::from_secs(4)));
    connect(&first, Options::default()).await?;
    let old = promoted_copy(&first)?;
    let address = Proxy::start(old.address())?;
    let connect = || PostgresLocker::connect(url(address.port()), Options::default().with_ttl(ttl));
    connect().await?;
    // Logins are a quarter of the pause apart.
    old.sql("UPDATE lock_lease SET ttl = 0, until = now() WHERE name = '%server'")?;
    let (holder, idle) = tokio::try_join!(connect(), connect())?;
    let logins = address.connections();
    time::sleep(ttl / 2).await; // why: without a request, two logins would be due by now
    assert_eq!(address.connections(), logins, "an idle locker doesn't log in");

    let new = promoted_copy(&first)?;
    let guard = holder.lock(KEY).await?;
    address.retarget(new.address());
    assert_paused(&idle, "has failed over").await;
    soon("the holder to renew on the new primary", guard.lost()).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_latest_timeline_wins_over_a_former_primary() -> Result<()> {
    let old = primary()?;
    connect(&old, long_ttl()).await?;
    let new = promoted_copy(&old)?;
    let both = format!("postgres://app@{},{}/postgres", old.address(), new.address());
    let locks = PostgresLocker::connect(both, long_ttl()).await?;
    assert_paused(&locks, "has failed over").await;
    new.end_recovery_pause()?;
    let _guard = soon("the key after the pause", locks.lock("held")).await?;

    // The former primary doesn't know that it was replaced, but this locker does.
    new.kill()?;
    assert_paused(&locks, "has failed over").await;
    Ok(())
}
