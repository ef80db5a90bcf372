//! Server settings that must not affect the locks.

use crate::common::*;

#[tokio::test]
async fn clients_with_different_defaults_share_their_locks() -> Result<()> {
    let server = Mysql::with_options(&["--default-time-zone=-11:00"])?;
    let url = create_account(&server, "app")?;
    let west = connect(&url).await?;
    server.sql(
        "SET GLOBAL TRANSACTION ISOLATION LEVEL SERIALIZABLE;
         SET GLOBAL time_zone = '+13:00', GLOBAL sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES', GLOBAL sql_safe_updates = 1,
           GLOBAL sql_select_limit = 1, GLOBAL autocommit = 0 /*M! , GLOBAL sql_mode = 'ORACLE' */",
    )?;
    let east = connect_with_ttl(&format!("{url}?client_found_rows=true"), TTL.get()).await?;
    assert_handoff(&west, &east, KEY).await;
    assert_handoff(&east, &west, KEY).await;
    let _guard = west.lock("held").await?;
    let waited = east.lock_timeout("held", Duration::from_millis(100)).await.optional()?;
    ensure!(waited.is_none(), "a row that was found but not changed is not a grant");
    assert_held_for(&hold_many(&east, 10).await?, TTL.get()).await;
    Ok(())
}

#[tokio::test]
async fn the_clock_ignores_daylight_saving_time() -> Result<()> {
    let server = Mysql::start()?;
    let url = create_account(&server, "app")?;
    // At this instant, the time in UTC doesn't exist in the session's zone.
    server.sql(
        "INSERT INTO mysql.time_zone VALUES (1, 'N'); INSERT INTO mysql.time_zone_name VALUES ('Test', 1);
         INSERT INTO mysql.time_zone_transition_type VALUES (1, 0, 3600, 0, 'W'), (1, 1, 7200, 1, 'S');
         INSERT INTO mysql.time_zone_transition VALUES (1, 1711846800, 1);
         SET GLOBAL time_zone = 'Test', GLOBAL init_connect = 'SET timestamp = 1711852200'",
    )?;
    let locks = connect(&url).await?;
    let guard = take(&locks, KEY).await?;
    assert_eq!(guard.fencing_token().get(), 1_711_852_200_000_000);
    ensure!(locks.try_lock(KEY).await.optional()?.is_none());
    Ok(guard.release().await?)
}

#[tokio::test]
async fn no_collation_applies_to_keys() -> Result<()> {
    let server = Mysql::with_options(&["--character-set-server=latin1"])?;
    let (locks, long) = (connect(&server.url()).await?, "x".repeat(4000));
    let keys = ["job", "JOB", "job ", "jöb", "🔒", "🔑", "'\\", &format!("{long}1"), &format!("{long}2")];
    let _guards = try_join_all(keys.map(|key| take(&locks, key))).await?;
    let holders = locks.holders(None).await?.holders;
    assert_eq!(holders.iter().filter(|holder| keys.contains(&holder.key.as_str())).count(), keys.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_continues_after_pages_of_free_keys() -> Result<()> {
    let server = Mysql::start()?;
    let locks = connect(&server.url()).await?;
    locks.lock_all((0..2100).map(|number| format!("free/{number}"))).await?.release().await?;
    let guards = hold_many(&locks, 20).await?;
    let mut page = locks.holders(None).await?;
    let (mut listed, mut pages) = (page.holders.len(), 1);
    while let Some(next) = &page.next {
        page = locks.holders(Some(next)).await?;
        (listed, pages) = (listed + page.holders.len(), pages + 1);
    }
    assert_eq!((listed, pages), (guards.len(), 3));
    Ok(())
}
