//! The deletion of rows that are no longer used.

use crate::common::*;

/// A token that is ahead of the clock, as if the clock had moved backward.
const LARGE_TOKEN: i64 = 9_000_000_000_000_000;

const KEYS: &str = "SELECT string_agg(name, ' ' ORDER BY name) FROM lock_lease WHERE name LIKE 'lock:%'";

const AGE: &str = "UPDATE lock_lease SET until = until - interval '11 minutes'";

fn sweep_sql() -> String {
    include_str!("../../sql/sweep.sql").replace("@schema", "public").replace("@lazily", "name")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_keep_increasing_after_rows_are_deleted() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    do_run(&locks, "recorded", "1").await;
    for key in ["old", "fenced", "fresh", "racing"] {
        locks.lock(key).await?.release().await?;
    }
    let _held = locks.lock("held").await?;
    postgres.sql(&format!("{AGE}, token = {LARGE_TOKEN} WHERE name ~ 'old|fenced|recorded|racing'"))?;
    let (fenced, sweep_session, undo_session) =
        tokio::try_join!(client(&postgres), client(&postgres), client(&postgres))?;
    fenced.batch_execute("BEGIN; SELECT FROM lock_lease WHERE name = 'lock:fenced' FOR KEY SHARE").await?;

    // This undo reads the largest deleted token, waits for the sweep, and then inserts its row.
    sweep_session.batch_execute(&format!("BEGIN; {}", sweep_sql())).await?;
    let undo = tokio::spawn(async move {
        undo_session.execute(&undo_sql(), &[&vec!["lock:racing"], &vec!["late"]]).await
    });
    wait_for_sql(&postgres, "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'", "1")
        .await;
    sweep_session.batch_execute("COMMIT").await?;
    undo.await??;
    assert_eq!(postgres.sql(KEYS)?, "lock:fenced lock:fresh lock:held lock:racing lock:recorded");
    fenced.batch_execute("COMMIT").await?;

    fenced.execute(&undo_sql(), &[&vec!["lock:undone"], &vec!["late"]]).await?;
    for key in ["old", "undone", "racing"] {
        ensure!(
            token(&locks.lock(key).await?) > LARGE_TOKEN,
            "{key}: the token is smaller than a deleted one"
        );
    }

    postgres.sql(&format!("{AGE}, owner = 'dead' WHERE name = 'lock:fresh'"))?;
    fenced.execute(&undo_sql(), &[&vec!["lock:fresh"], &vec!["late"]]).await?;
    postgres.sql(&sweep_sql())?;
    ensure!(postgres.sql(KEYS)?.contains("lock:fresh"), "a delayed acquire would be granted the key");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_locker_sweeps_any_backlog() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql(&setup_sql("public"))?;
    // Every third key was used recently, and every thousandth is held.
    postgres.sql(
        "INSERT INTO lock_lease (name, token, owner, until) \
         SELECT 'lock:' || n, n, CASE WHEN n % 3000 = 0 THEN md5(n::text) END, \
           now() + CASE WHEN n % 3 = 0 THEN interval '1 hour' ELSE interval '-1 hour' END \
         FROM generate_series(1, 45000) AS n",
    )?;
    let count = "SELECT count(*) FROM lock_lease WHERE name LIKE 'lock:%'";
    drop(connect(&postgres, long_ttl()).await?);
    ensure!(
        postgres.sql(count)?.parse::<usize>()? < 44_000,
        "even a process that exits immediately does its share"
    );

    let locks = soon("a locker that finishes the pass", async {
        loop {
            // Its sweep stops if the last step of the first locker is still running.
            let locks: PostgresLocker = connect(&postgres, long_ttl()).await?;
            time::sleep(Duration::from_millis(500)).await; // why: a bounded poll of a condition
            if postgres.sql(count)? == "15000" {
                return anyhow::Ok(locks);
            }
        }
    })
    .await?;
    let is_delayed = "SELECT until > now() AND told IS NULL FROM lock_lease WHERE name = ''";
    ensure!(postgres.sql(is_delayed)? == "t", "the next pass over a large table is delayed");

    let mut held: usize = 0;
    let mut after: Option<String> = None;
    loop {
        let page = locks.holders(after.as_deref()).await?;
        (held, after) = (held + page.holders.len(), page.next);
        if after.is_none() {
            break;
        }
    }
    assert_eq!(held, 15, "listing pages through the free keys");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_can_be_acquired_while_its_row_is_swept() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    locks.lock(KEY).await?.release().await?;
    let sweep_session = client(&postgres).await?;
    sweep_session.batch_execute(&format!("{AGE} WHERE name LIKE 'lock:%'")).await?;
    sweep_session.batch_execute(&format!("BEGIN; {}", sweep_sql())).await?;
    let last = "SELECT max(query_start)::text FROM pg_stat_activity WHERE application_name = 'lock-postgres'";
    let before = postgres.sql(last)?;
    let attempt = tokio::spawn(async move { locks.try_lock(KEY).await.optional() });
    becomes("the acquire attempt", true, || Ok(postgres.sql(last)? != before)).await;
    sweep_session.batch_execute("COMMIT").await?;
    Ok(attempt.await??.context("the key is free")?.release().await?)
}
