//! Tests the behavior that is specific to PostgreSQL and PgBouncer.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};
use test_cluster::{PgBouncer, Postgres, eventually, postgres::sql};

#[test]
fn pause_suspends_running_queries() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql("CREATE SEQUENCE steps")?;
    thread::scope(|scope| {
        let query = "SELECT nextval('steps'), pg_sleep(0.001) FROM generate_series(1, 1000)";
        let client = scope.spawn(|| postgres.sql(query).map(drop));
        eventually("the query to start", Duration::from_secs(20), || {
            let steps: u32 = postgres.sql("SELECT last_value FROM steps")?.parse()?;
            ensure!(steps > 1, "the sequence has not advanced");
            Ok(())
        })?;
        postgres.pause()?;
        // why: if the query kept running, it would finish in little more than a second.
        thread::sleep(Duration::from_secs(2));
        assert!(!client.is_finished());
        postgres.resume()?;
        client.join().expect("the client does not panic")
    })
}

/// A session-level advisory lock stays held after the client that acquired it has disconnected.
#[test]
fn pgbouncer_session_outlives_its_client() -> Result<()> {
    let postgres = Postgres::start()?;
    let pooled = PgBouncer::start(&postgres)?;
    sql(&pooled.url(), "SELECT pg_advisory_lock(1)")?;
    assert_eq!(postgres.sql("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'")?, "1");
    Ok(())
}
