//! Standbys, crashes, clocks, isolation and late requests.

use lock_conformance::take_turns;
use lock_postgres::{AnyLocker, Key};
use test_cluster::{Behaviour, Direction, scaled};

use crate::common::*;

const HELD: &str = "SELECT count(*) FROM lock_lease WHERE owner IS NOT NULL";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_grants_nothing_until_promoted() -> Result<()> {
    let primary = Postgres::start()?;
    let guard = connect(&primary, lasting()).await?.lock(KEY).await?;
    let standby = primary.standby()?;
    let refused = connect(&standby, lasting()).await;
    assert_rejected(refused, ErrorKind::Unavailable, "is a standby");

    let both =
        format!("postgresql://postgres@127.0.0.1:{},127.0.0.1:{}/postgres", standby.port(), primary.port());
    let locks =
        PostgresLocker::connect(&both, Options::default().with_ttl(scaled(Duration::from_secs(30)))).await?;
    ensure!(locks.try_lock(KEY).await?.is_none(), "it is held");
    let other = locks.lock("orders/43").await?;
    says(&standby, HELD, "2").await;
    primary.kill()?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "");
    standby.promote()?;
    ensure!(locks.try_lock(KEY).await?.is_none(), "the hold has moved with the data");
    other.verify().await?;
    other.release().await?;
    standby.sql("UPDATE lock_lease SET owner = NULL")?;
    ensure!(locks.lock(KEY).await?.fencing_token() > guard.fencing_token(), "tokens grow");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_wait_for_the_standby_is_no_grant() -> Result<()> {
    let postgres: Postgres = Postgres::start()?;
    // The server reports the cancellation as a warning, which this would suppress.
    postgres.sql("ALTER ROLE postgres SET client_min_messages = error")?;
    let options: Options = lasting().with_request_timeout(scaled(Duration::from_secs(60)));
    let locks: PostgresLocker = connect(&postgres, options).await?;
    postgres.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'")?;
    postgres.restart()?;
    let trying = tokio::spawn(async move { locks.try_lock(KEY).await });
    let cancel: &str = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    becomes("the end of the acquire", true, || postgres.sql(cancel).map(|_| trying.is_finished())).await;
    assert_rejected(trying.await?, ErrorKind::Unavailable, "synchronous standby");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_outlive_crashes_without_synced_commits() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql("ALTER ROLE postgres SET synchronous_commit = off")?;
    let locks = connect(&postgres, lasting()).await?;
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
async fn every_isolation_level_excludes() -> Result<()> {
    let postgres = Postgres::start()?;
    for level in ["read committed", "repeatable read", "serializable"] {
        postgres.sql(&format!("ALTER ROLE postgres SET default_transaction_isolation = '{level}'"))?;
        let lockers = try_join_all((0..4).map(|_| connect(&postgres, lasting()))).await?;
        take_turns(lockers.into_iter().map(AnyLocker::from).collect(), &Key::new(level)?, 50).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_set_back_keeps_no_key() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, lasting()).await?;
    postgres.sql(&format!("SELECT lock_acquire('{{lock:{KEY}}}', '{{dead}}', 1000)"))?;
    // To the locks this is the same as a clock that jumps back.
    postgres.sql("UPDATE lock_lease SET until = until + interval '1 hour' WHERE name <> ''")?;
    ensure!(locks.try_lock(KEY).await?.is_none(), "the holder may live");
    Ok(soon("the key of a dead holder", locks.lock(KEY)).await?.release().await?)
}

/// What lies before the server has taken the acquire in, and hands it on long after the claim was sent again, granted
/// and released.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_copy_is_refused() -> Result<()> {
    let postgres = Postgres::start()?;
    let storing = Proxy::start(at(postgres.port()))?;
    let proxy = Proxy::start(storing.address())?;
    let locks = PostgresLocker::connect(test_cluster::postgres::url(proxy.port()), lasting()).await?;
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'lock-postgres'";
    let before = storing.bytes(Direction::ToServer);
    storing.set(Direction::ToServer, Behaviour::Stall);
    let acquiring = tokio::spawn(async move { locks.try_lock(KEY).await });
    becomes("the first copy", true, || Ok(storing.bytes(Direction::ToServer) > before)).await;
    proxy.retarget(at(postgres.port()));
    proxy.reset_all();
    acquiring.await??.expect("the key is free").release().await?;
    ensure!(postgres.sql(sessions)? != "0", "the first connection is still there");
    storing.set(Direction::ToServer, Behaviour::Pass);
    says(&postgres, sessions, "0").await;
    ensure!(postgres.sql(HELD)? == "0", "the late copy was granted the key");
    connect(&postgres, lasting()).await?.try_lock(KEY).await?.expect("it is free").release().await?;
    Ok(())
}
