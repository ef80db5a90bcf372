//! The recovery pause after a failover, a restart or a loss of the table, and how a locker finds the new primary.

use crate::common::*;

const TIMEOUT: Scaled = Scaled::from_secs(10);

/// Returns a server with the tables, and the URL of its restricted account behind a proxy.
fn primary() -> Result<(Mysql, Proxy, String)> {
    let server = Mysql::start()?;
    create_account(&server, "app")?;
    let address = Proxy::start(server.address())?;
    let url = url(address.port()).replace("root", "app");
    Ok((server, address, url))
}

/// Returns another server with the row `%server` of `old`, like a replica that has missed everything else.
fn lagging_copy(old: &Mysql) -> Result<Mysql> {
    let new = Mysql::start()?;
    create_account(&new, "app")?;
    let row = old.sql(
        "SELECT CONCAT_WS(',', CONCAT('0x', HEX(id)), token, CONCAT('0x', HEX(client)), stamp, waits) \
         FROM lock_lease WHERE name = '%server'",
    )?;
    new.sql(&format!(
        "INSERT INTO lock_lease (id, token, client, stamp, waits, name) VALUES ({row}, '%server')"
    ))?;
    Ok(new)
}

#[tokio::test]
async fn a_promoted_replica_grants_nothing_until_its_pause_ends() -> Result<()> {
    let (old, address, url) = primary()?;
    let locks = connect(&url).await?;
    let new = lagging_copy(&old)?;
    let missed = take(&locks, KEY).await?;
    address.retarget(new.address());
    old.kill()?;

    assert_paused(&locks, "has failed over").await;
    let newcomer = connect_with_ttl(&url, TTL.get()).await?;
    assert_paused(&newcomer, "has failed over").await;
    let impatient = MysqlLocker::connect(&url, Options::default().with_recovery_pause(false)).await?;
    take(&impatient, "other").await?.release().await?;

    let attempt = tokio::spawn(async move { take(&newcomer, KEY).await });
    new.end_recovery_pause()?;
    ensure!(soon("the key after the pause", attempt).await??.fencing_token() > missed.fencing_token());
    Ok(())
}

#[tokio::test]
async fn a_restart_only_causes_a_pause_if_commits_may_be_lost() -> Result<()> {
    let (server, _address, url) = primary()?;
    let locks = connect(&url).await?;
    server.restart()?;
    locks.lock_timeout(KEY, TIMEOUT.get()).await?.release().await?;

    // This setting is gone after the restart.
    server.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 2")?;
    connect(&url).await?;
    server.sql("FLUSH ENGINE LOGS; DO SLEEP(1)")?;
    server.restart()?;
    assert_paused(&locks, "has restarted").await;
    Ok(())
}

#[tokio::test]
async fn lockers_leave_a_former_primary_that_keeps_their_sessions() -> Result<()> {
    let (old, address, url) = primary()?;
    connect_with_ttl(&url, TTL.get()).await?;
    // Logins are a quarter of the pause apart.
    old.sql("UPDATE lock_lease SET stamp = 0 WHERE name = '%server'")?;
    let (holder, idle) = (connect_with_ttl(&url, TTL.get()).await?, connect_with_ttl(&url, TTL.get()).await?);
    let logins = address.connections();
    time::sleep(TTL.get() / 2).await; // why: without a request, two logins would be due by now
    assert_eq!(address.connections(), logins, "an idle locker doesn't log in");

    let new = lagging_copy(&old)?;
    new.sql("UPDATE lock_lease SET stamp = 3600000000")?;
    let guard = take(&holder, KEY).await?;
    address.retarget(new.address());
    assert_paused(&idle, "has failed over").await;
    soon("the holder to renew on the new primary", guard.lost()).await;
    Ok(())
}

#[tokio::test]
async fn a_loss_of_the_table_causes_a_pause() -> Result<()> {
    for loss in ["DROP TABLE lock_lease, lock_fence", "TRUNCATE lock_lease"] {
        let server = Mysql::start()?;
        let running = connect(&server.url()).await?;
        server.sql(loss)?;
        assert_paused(&*connect(&server.url()).await?, "has lost").await;
        assert_paused(&running, "has lost").await;
        server.end_recovery_pause()?;
        take(&running, KEY).await?.release().await?;

        // Without a marker, only the running locker knows that there was another table.
        server.sql(&format!("DROP VIEW lock_lease_marker; TRUNCATE lock_fence; {loss}"))?;
        let newcomer = connect(&server.url()).await?;
        assert_paused(&running, "has lost").await;
        assert_paused(&newcomer, "has lost").await;
    }
    Ok(())
}

#[tokio::test]
async fn a_restricted_account_detects_an_emptied_table() -> Result<()> {
    let server = Mysql::start()?;
    let url = create_account(&server, "app")?;
    connect(&url).await?;
    server.sql("DELETE FROM lock_lease")?;
    assert_paused(&*connect(&url).await?, "has lost").await;
    Ok(())
}

#[tokio::test]
async fn a_restored_dump_causes_a_pause() -> Result<()> {
    let server = Mysql::start()?;
    let url = create_account(&server, "app")?;
    connect(&url).await?;
    server.sql(&format!(
        "CREATE TABLE dump AS SELECT * FROM lock_lease; DO SLEEP(1); \
         DROP TABLE lock_lease; {SETUP_SQL} INSERT INTO lock_lease SELECT * FROM dump"
    ))?;
    assert_paused(&*connect(&url).await?, "has restored").await;
    Ok(())
}
