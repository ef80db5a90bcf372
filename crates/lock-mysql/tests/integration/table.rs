//! Creating, checking, sweeping and blocking the lock table.

use crate::common::*;

const DEADLOCKS: &str = "SELECT count FROM information_schema.innodb_metrics WHERE name = 'lock_deadlocks'";

#[tokio::test]
async fn an_account_without_create_gets_the_sql_to_run() -> Result<()> {
    let server = Mysql::start()?;
    let inspect = || MysqlLocker::connect(server.url(), Options::default().with_inspect_only(true));
    assert_rejected(inspect().await, ErrorKind::InvalidInput, "no table lock_lease");
    server.sql("CREATE USER app; GRANT SELECT, INSERT, UPDATE, DELETE ON shop.* TO app")?;
    let url = server.url().replace("root", "app");
    let message = assert_rejected(connect(&url).await, ErrorKind::Auth, "CREATE TABLE").to_string();
    server.sql(&message[message.find("CREATE TABLE").unwrap()..message.rfind(';').unwrap()])?;
    let _guard = take(&connect(&url).await?, KEY).await?;
    ensure!(inspect().await?.holder(KEY).await?.is_some());
    Ok(())
}

#[tokio::test]
async fn a_locker_outlasts_a_restore_without_creating_the_table() -> Result<()> {
    let server = Mysql::start()?;
    let locks = connect(&server.url()).await?;
    let first = take(&locks, KEY).await?;
    server.sql("DROP TABLE lock_lease")?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "was dropped");
    server.sql(SETUP_SQL)?;
    assert_paused(&locks, "has lost").await;
    server.end_recovery_pause()?;
    ensure!(take(&locks, KEY).await?.fencing_token() > first.fencing_token());
    Ok(())
}

#[tokio::test]
async fn an_election_ends_or_recovers_if_the_table_stays_missing() -> Result<()> {
    let server = Mysql::start()?;
    let ttl = TTL.get() / 2;
    let restricted = connect_with_ttl(&create_account(&server, "app")?, ttl).await?;
    let locks = connect_with_ttl(&server.url(), ttl).await?;
    let holder = take(&locks, KEY).await?;
    server.sql("DROP TABLE lock_lease")?;
    assert_rejected(soon("an error", restricted.campaign(KEY)).await, ErrorKind::Auth, "CREATE TABLE");
    assert_paused(&locks, "has lost").await;
    server.end_recovery_pause()?;
    let leader = soon("a new table", locks.campaign(KEY)).await?;
    ensure!(!holder.is_held() && leader.fencing_token() > holder.fencing_token());
    Ok(())
}

#[tokio::test]
async fn a_missing_fence_table_is_created_if_the_account_is_allowed_to() -> Result<()> {
    let server = Mysql::start()?;
    let restricted = create_account(&server, "app")?;
    server.sql("DROP TABLE lock_fence")?;
    take(&connect(&restricted).await?, KEY).await?.release().await?;
    connect(&server.url()).await?;
    server.sql("SELECT * FROM lock_fence").map(drop)
}

#[tokio::test]
async fn a_short_ttl_causes_a_warning() -> Result<()> {
    let server = Mysql::start()?;
    let warnings = || {
        let warnings = log::warnings_containing(&server.address().to_string());
        warnings.iter().filter(|warning| warning.contains("use a TTL of at least")).count()
    };
    let before = warnings();
    connect_with_ttl(&server.url(), Duration::from_secs(10)).await?;
    assert_eq!(warnings(), before);
    connect_with_ttl(&server.url(), Duration::from_secs(9)).await?;
    assert_eq!(warnings(), before + 1);
    Ok(())
}

#[tokio::test]
async fn an_unsafe_table_is_rejected() -> Result<()> {
    let server = Mysql::start()?;
    server.sql(&format!("{SETUP_SQL} ALTER TABLE lock_lease COMMENT = 'format 2'"))?;
    assert_rejected(connect(&server.url()).await, ErrorKind::UnsafeConfig, "format \"2\"");
    server.sql("ALTER TABLE lock_lease COMMENT = ''; ALTER TABLE lock_fence ENGINE = MyISAM")?;
    assert_rejected(connect(&server.url()).await, ErrorKind::UnsafeConfig, "lock_fence is not crash-safe");
    Ok(())
}

#[tokio::test]
async fn racing_inserts_have_one_winner_and_no_deadlock() -> Result<()> {
    let server = Mysql::start()?;
    let url = server.url();
    let lockers = try_join_all((0..16).map(|_| connect(&url))).await?;
    for round in 0..40 {
        // Each locker sends the same keys in another order.
        let attempt = async |n: usize| {
            lockers[n / 8].try_lock(&format!("{round}/{}", (n + n / 8) % 8)).await.optional()
        };
        assert_eq!(try_join_all((0..128).map(attempt)).await?.iter().flatten().count(), 8);
    }
    assert_eq!(server.sql(DEADLOCKS)?, "0");
    Ok(())
}

/// This happens when a fleet starts or stops.
#[tokio::test]
async fn hundreds_of_lockers_can_join_and_leave_a_queue_at_once() -> Result<()> {
    let server = Mysql::start()?;
    let url = format!("{}?ssl-mode=disabled", server.url());
    let locks = connect_with_ttl(&url, TTL.get()).await?;
    let mut lockers = Vec::new();
    for _ in 0..300 {
        lockers.push(connect(&url).await?);
    }
    let guard = take(&locks, KEY).await?;
    let waiting = || server.sql("SELECT MAX(LENGTH(RTRIM(queue))) DIV 12 FROM lock_lease");
    let waiters: Vec<_> = lockers.iter().map(|locks| wait(locks, KEY)).collect();
    becomes("the number of waiters", "300".to_owned(), waiting).await;
    waiters.iter().for_each(|waiter| waiter.abort());
    becomes("the number of waiters", "0".to_owned(), waiting).await;
    Ok(guard.release().await?)
}

#[tokio::test]
async fn sweeps_only_delete_unused_rows() -> Result<()> {
    let server = Mysql::start()?;
    let url = create_account(&server, "app")?;
    let rows: Vec<_> = (0..2000).map(|n| format!("(UNHEX(SHA2('lock {n}', 256)), 'lock {n}')")).collect();
    let needed = "name LIKE 'lock 1_0_'";
    server.sql(&format!(
        "INSERT INTO lock_lease (id, name) VALUES {};
         UPDATE lock_lease SET runs = IF(name < 'lock 15', '', NULL),
           cleaned = IF(runs IS NULL, UNIX_TIMESTAMP() * 1000000, 0) WHERE {needed}",
        rows.join(",")
    ))?;
    let lockers = [connect(&url).await?, connect(&url).await?];
    let cycle = async |n: usize| lockers[n % 2].lock(&n.to_string()).await?.release().await;
    soon("most unused rows to be deleted", async {
        while server.sql("SELECT COUNT(*) > 400 FROM lock_lease WHERE token = 0")? == "1" {
            try_join_all((0..1000).map(cycle)).await?;
        }
        anyhow::Ok(())
    })
    .await?;
    assert_eq!(server.sql(&format!("SELECT COUNT(*) FROM lock_lease WHERE {needed}"))?, "100");
    Ok(())
}

#[tokio::test]
async fn a_queue_full_of_dead_waiters_is_cleared_at_once() -> Result<()> {
    let server = Mysql::start()?;
    let locks = connect(&server.url()).await?;
    let guard = take(&locks, KEY).await?;
    server.sql("UPDATE lock_lease SET queue = REPEAT('z', 6000)")?;
    guard.release().await?;
    served(wait(&locks, KEY)).await.release().await?;
    take(&locks, KEY).await.map(drop)
}

#[tokio::test]
async fn the_barrier_of_a_fast_clock_does_not_block_other_clients() -> Result<()> {
    let server = Mysql::start()?;
    let locks = connect(&server.url()).await?;
    take(&locks, KEY).await?.release().await?;
    server.sql("UPDATE lock_lease SET barrier = 2 * token")?;
    take(&locks, KEY).await?.detach("ticket", Duration::from_secs(600)).await?;
    server.sql("UPDATE lock_lease SET barrier = 3 * token")?;
    Ok(locks.resume(KEY, "ticket").await?.release().await?)
}

#[tokio::test]
async fn a_lock_outlasts_a_short_backup() -> Result<()> {
    let server = Mysql::start()?;
    let guard = take(&connect_with_ttl(&server.url(), 2 * TTL.get()).await?, KEY).await?;
    server.sql(&format!("LOCK TABLES lock_lease READ; DO SLEEP({})", TTL.get().as_secs()))?;
    assert_held_for(&[guard], TTL.get()).await;
    Ok(())
}

#[tokio::test]
async fn an_open_transaction_only_affects_its_own_row() -> Result<()> {
    let server = Mysql::start()?;
    let locks = connect_with_ttl(&server.url(), 2 * TTL.get()).await?;
    let mut guards = hold_many(&locks, 20).await?;
    let blocked = guards.swap_remove(7);
    let mut operator = client(&server.url()).await?;
    let id = format!("UNHEX(SHA2('lock {}', 256))", blocked.key());
    operator.query_drop(format!("BEGIN; DELETE FROM lock_lease WHERE id = {id}")).await?;
    let attempts = join_all(["a", "b", blocked.key().as_str(), "c"].map(|key| take(&locks, key))).await;
    assert_eq!(
        attempts.iter().map(Result::is_ok).collect::<Vec<_>>(),
        [true, true, false, true],
        "{attempts:?}"
    );
    soon("the blocked lock to expire", blocked.lost()).await;
    assert_held_for(&guards, TTL.get() / 6).await;
    Ok(())
}
