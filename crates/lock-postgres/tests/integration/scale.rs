//! Large semaphores and groups of readers. The cost of a call is the number of rows that it reads.

use crate::common::*;

const ROWS_READ: &str =
    "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'lock_lease'";

/// Runs `sql` several times, and returns the median of the rows read. This leaves out the scan that a semaphore needs
/// once a second.
async fn cost(user: &Client, sql: &str) -> Result<i64> {
    let mut costs: Vec<i64> = Vec::new();
    for _ in 0..21 {
        user.batch_execute("BEGIN").await?;
        let before: i64 = user.query_one(ROWS_READ, &[]).await?.get(0);
        user.batch_execute(&format!("DO $$ DECLARE key text; BEGIN {sql}; END $$")).await?;
        costs.push(user.query_one(ROWS_READ, &[]).await?.get::<_, i64>(0) - before);
        user.batch_execute("COMMIT").await?;
    }
    costs.sort_unstable();
    ensure!(costs[0] > 0, "the server counts no rows");
    Ok(costs[costs.len() / 2])
}

/// Makes the owner `other` hold the first `count` permits of the semaphore `name`.
async fn hold_permits(user: &Client, name: &str, count: usize) -> Result<()> {
    let sql = format!(
        "INSERT INTO lock_lease SELECT 'lock:{name}#permit' || permit, 1, 'other', now() + '1 h', 3600000 \
         FROM generate_series(0, {count} - 1) AS permit"
    );
    Ok(user.batch_execute(&sql).await?)
}

/// Adds `count` readers to the group that holds `key`. Their leases last for `interval`.
async fn add_readers(user: &Client, key: &str, count: usize, interval: &str) -> Result<()> {
    let sql = format!(
        "INSERT INTO lock_lease (name, token, until) \
         SELECT '%share:' || substr(owner, 13) || ':' || md5(random()::text), 1, now() + '{interval}' \
         FROM lock_lease, generate_series(1, {count}) WHERE name = 'lock:{key}'"
    );
    Ok(user.batch_execute(&sql).await?)
}

#[tokio::test]
async fn the_cost_of_a_call_does_not_grow_with_the_holders() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let user = client(&postgres).await?;
    let mut costs: Vec<[i64; 2]> = Vec::new();
    for count in [10, 10_000] {
        let name = count.to_string();
        hold_permits(&user, &name, count - 1).await?;
        let permit = format!(
            "key := 'lock:{name}#permit' || (lock_find_permits('lock:{name}#permit', {count}, 1, false))[1]; \
             PERFORM lock_acquire(ARRAY[key], '{{me}}', 60000); ASSERT (SELECT lock_release(ARRAY[key], '{{me}}')) = 1"
        );
        let _first = locks.lock_shared(&name).await?;
        add_readers(&user, &name, count, "10 min").await?;
        add_readers(&user, &name, count, "-1 s").await?;
        let reader = format!(
            "PERFORM lock_acquire_shared('{{lock:{name}}}', '{{me}}', 3600000); \
             ASSERT (SELECT lock_release_shared('{{lock:{name}}}', '{{me}}')) = 1"
        );
        costs.push([cost(&user, &permit).await?, cost(&user, &reader).await?]);
    }
    ensure!(
        (0..2).all(|kind| costs[1][kind] <= 3 * costs[0][kind]),
        "a permit and a reader read {costs:?} rows"
    );

    let _last = locks.permits("10000", 10_000).try_acquire().await.context("one permit is free")?;
    let search = cost(&user, "ASSERT lock_find_permits('lock:10000#permit', 10000, 1, false) = '{}'").await?;
    let lock = cost(&user, "PERFORM lock_acquire('{lock:10000#permit0}', '{me}', 60000)").await?;
    ensure!(search <= 2 * lock, "a full semaphore reads {search} rows, and a held key {lock}");
    Ok(())
}

#[tokio::test]
async fn a_full_semaphore_finds_released_and_expired_permits() -> Result<()> {
    let postgres = Postgres::start()?;
    let permits = connect(&postgres, long_ttl()).await?.permits("gpu", 1000);
    let user = client(&postgres).await?;
    hold_permits(&user, "gpu", 1000).await?;
    let mut held = Vec::new();
    // The last range doesn't fit into the free list.
    for released in [0..=0, 10..=29, 100..=309] {
        ensure!(permits.try_acquire().await.optional()?.is_none(), "all permits are held");
        let release = "SELECT lock_release(ARRAY['lock:gpu#permit' || permit], '{other}') \
                       FROM generate_series($1::integer, $2) AS permit";
        user.execute(release, &[released.start(), released.end()]).await?;
        for _ in released {
            held.push(permits.try_acquire().await.context("a permit was released")?);
        }
    }
    ensure!(permits.try_acquire().await.optional()?.is_none(), "all permits are held");
    user.batch_execute("UPDATE lock_lease SET until = now() WHERE name = 'lock:gpu#permit999'").await?;
    soon("the expired permit", async {
        while permits.try_acquire().await.optional()?.is_none() {}
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_large_group_expires_with_its_last_reader() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let user = client(&postgres).await?;
    for key in ["tried", "awaited"] {
        let longest = locks.lock_shared(key).await?;
        add_readers(&user, key, 100, "10 min").await?;
        longest.release().await?;
        ensure!(locks.try_lock(key).await.optional()?.is_none(), "the other readers hold the key");
    }
    let writer = wait(&locks, "awaited");
    wait_for_sql(&postgres, "SELECT cardinality(waiters) FROM lock_lease WHERE name = 'lock:awaited'", "1")
        .await;
    user.batch_execute("UPDATE lock_lease SET until = now() WHERE starts_with(name, '%share:')").await?;
    locks.try_lock("tried").await.context("all readers have expired")?.release().await?;
    Ok(served(writer).await.release().await?)
}
