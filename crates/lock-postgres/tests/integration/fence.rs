//! `lock_fence`: no other client is granted a key before the holder's transaction has ended.

use lock_conformance::hold_many;
use lock_postgres::{
    lock_core::{Evict, inspect::Identity},
    tokio_postgres::error::SqlState,
};
use test_cluster::{PgBouncer, scaled};

use crate::common::*;

async fn fence(client: &Client, token: i64) -> Result<u64, tokio_postgres::Error> {
    // The second column lets tests probe a token outside a transaction.
    client.execute("SELECT lock_fence($1, $2), 1", &[&KEY, &token]).await
}

/// Expires the lease of the key, as if the holder had stalled for a whole TTL.
async fn expire_lease(client: &Client) -> Result<()> {
    let sql =
        "UPDATE lock_lease SET until = clock_timestamp() - interval '1 s' WHERE name = 'lock:orders/42'";
    assert_eq!(client.execute(sql, &[]).await?, 1);
    Ok(())
}

fn assert_lost(error: &tokio_postgres::Error) {
    let db_error = error.as_db_error().expect("an error from the server");
    assert_eq!(db_error.code(), &SqlState::from_code("LOST0"), "{db_error:?}");
    assert!(db_error.message().contains(KEY), "{db_error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_transaction_keeps_its_key() -> Result<()> {
    let postgres = Postgres::start()?;
    let holder = connect(&postgres, long_ttl()).await?;
    let contender = connect(&postgres, long_ttl()).await?;
    let user = client(&postgres).await?;
    let operator = client(&postgres).await?;
    let guard = holder.lock(KEY).await?;
    user.batch_execute("BEGIN").await?;
    fence(&user, token(&guard)).await?;
    expire_lease(&operator).await?;
    for _ in 0..10 {
        ensure!(contender.try_lock(KEY).await.optional()?.is_none(), "the transaction is still open");
    }
    let next = wait(&contender, KEY);
    user.batch_execute("COMMIT").await?;
    let next = served(next).await;
    ensure!(next.fencing_token() > guard.fencing_token());
    assert_lost(&fence(&user, token(&guard)).await.expect_err("the lock was lost"));
    fence(&user, token(&next)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fence_survives_a_detach_and_excludes_a_resume() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let (user, snapshot) = (client(&postgres).await?, client(&postgres).await?);
    let guard = locks.lock(KEY).await?;
    let first = token(&guard);
    snapshot.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await?;
    user.batch_execute("BEGIN").await?;
    fence(&user, first).await?;
    guard.detach("job", Duration::from_secs(600)).await?;
    assert_rejected(locks.resume(KEY, "job").await, ErrorKind::Busy, "fenced transaction");
    user.batch_execute("COMMIT").await?;
    fence(&user, first).await?;

    let _resumed = locks.resume(KEY, "job").await?;
    assert_lost(&fence(&user, first).await.expect_err("the lock has a new token"));
    let stale = fence(&snapshot, first).await.expect_err("the snapshot is older than the resume");
    assert_eq!(stale.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fence_outside_a_transaction_fails() -> Result<()> {
    let postgres = Postgres::start()?;
    let guard = connect(&postgres, long_ttl()).await?.lock("job(1)").await?;
    postgres.sql(
        "CREATE TABLE orders AS SELECT 0 AS paid; CREATE ROLE app LOGIN; \
         GRANT SELECT, UPDATE ON lock_lease, orders TO app",
    )?;
    let user = client_at(&url_for_user(&postgres, "app")).await?;
    let call = format!("lock_fence('job(1)', {})", token(&guard));
    for query in [
        format!("SELECT {call}"),
        format!("/** no void */ SELECT {call}::text"),
        format!("/* app */ -- fence\n select \"public\".{call} AS fence_1; /* trace */"),
        format!("SELECT 1 FROM {}", call.replace("'job(1)'", "concat('job', '(1)')")),
    ] {
        let simple = user.batch_execute(&query).await.err();
        let (unnamed, prepared) =
            (user.query_typed(&query, &[]).await.err(), user.execute(&query, &[]).await.err());
        for error in [simple, unnamed, prepared] {
            assert_eq!(error.context(query.clone())?.code(), Some(&SqlState::NO_ACTIVE_SQL_TRANSACTION));
        }
        user.batch_execute("BEGIN; SET CONSTRAINTS ALL IMMEDIATE").await?;
        user.execute(&query, &[]).await?;
        user.batch_execute("COMMIT").await?;
    }
    // In these queries, the write is in the same transaction as the fence.
    user.batch_execute(&format!("SELECT {call}; UPDATE orders SET paid = 1")).await?;
    user.batch_execute(&format!("UPDATE orders SET paid = 2 FROM {call}")).await?;
    ensure!(
        user.batch_execute("INSERT INTO lock_fence_call DEFAULT VALUES").await.is_err(),
        "no role can fill the table"
    );
    assert_eq!(postgres.sql("SELECT count(*) FROM lock_fence_call")?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serializable_transactions_do_not_conflict_because_of_their_fences() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    // Small tables would be scanned.
    postgres.sql("VACUUM ANALYZE")?;
    let users = [client(&postgres).await?, client(&postgres).await?];
    let fence = format!("SELECT lock_fence('{KEY}', {})", token(&guard));
    for statement in ["BEGIN ISOLATION LEVEL SERIALIZABLE", &fence, &fence, "COMMIT"] {
        for user in &users {
            user.batch_execute(statement).await?;
        }
    }
    Ok(())
}

/// PostgreSQL can lose the row lock of a fence. This takes the advisory lock of a fence without its row lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fence_holds_without_its_row_lock() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    let user = client(&postgres).await?;
    user.batch_execute("BEGIN").await?;
    fence(&user, token(&guard)).await?;
    let advisory = "SELECT classid::bigint << 32 | objid::bigint FROM pg_locks WHERE locktype = 'advisory'";
    let advisory = postgres.sql(advisory)?;
    user.batch_execute(&format!("COMMIT; BEGIN; SELECT pg_advisory_xact_lock_shared({advisory})")).await?;
    guard.release().await?;

    let row_lock = "SELECT xmax FROM lock_lease WHERE name = 'lock:orders/42'";
    let before = postgres.sql(row_lock)?;
    ensure!(locks.try_lock(KEY).await.optional()?.is_none(), "the transaction is open");
    assert_eq!(
        postgres.sql(row_lock)?,
        before,
        "a grant must not lock the row before it has the advisory lock"
    );
    postgres.sql("DELETE FROM lock_lease WHERE name = 'lock:orders/42'")?;
    ensure!(
        locks.try_lock(KEY).await.optional()?.is_none(),
        "the transaction is open, and the key has no row"
    );
    let elsewhere = PostgresLocker::connect(postgres.url() + "?schema=other", long_ttl()).await?;
    ensure!(elsewhere.try_lock(KEY).await.optional()?.is_some(), "another schema has its own locks");
    user.batch_execute("COMMIT").await?;
    Ok(locks.try_lock(KEY).await.context("the key is free")?.release().await?)
}

/// Long keys fill pages quickly, and an old snapshot prevents pruning. So many releases move their row to another page.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fence_holds_while_a_release_moves_the_row() -> Result<()> {
    const FENCES_PER_TASK: usize = 300;
    let postgres = Postgres::start()?;
    let holder = connect(&postgres, long_ttl()).await?;
    let contender = connect(&postgres, long_ttl()).await?;
    let backup = client(&postgres).await?;
    backup.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await?;
    let race = async |task: usize| -> Result<()> {
        let user = client(&postgres).await?;
        let mut fences: usize = 0;
        let mut round: usize = 0;
        let fence = user.prepare("SELECT lock_fence($1, $2)").await?;
        while fences < FENCES_PER_TASK {
            round += 1;
            // A new key now and then keeps the chains of row versions short.
            let key = format!("{task}/{:x<900}", round / 100);
            let guard = holder.lock(&key).await?;
            let token: i64 = token(&guard);
            user.batch_execute("BEGIN").await?;
            let delayed_fence = async {
                for _ in 0..round % 40 {
                    tokio::task::yield_now().await;
                }
                user.execute(&fence, &[&key, &token]).await
            };
            let (fenced, released) = tokio::join!(delayed_fence, guard.release());
            released?;
            if fenced.is_ok() {
                fences += 1;
                ensure!(
                    contender.try_lock(&key).await.optional()?.is_none(),
                    "a key was granted during a fenced transaction"
                );
            }
            user.batch_execute("COMMIT").await?;
        }
        Ok(())
    };
    try_join_all((0..4).map(race)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_transaction_fences_many_keys_through_a_pooler() -> Result<()> {
    let postgres = Postgres::start()?;
    let pool = PgBouncer::start(&postgres)?;
    let options = long_ttl().with_request_timeout(scaled(Duration::from_secs(60)));
    let locks = PostgresLocker::connect(pool.url(), options).await?;
    let guards: Vec<LockGuard> = hold_many(&locks, 1000).await?;
    let user = client_at(&pool.url()).await?;
    let fence =
        |guard: &LockGuard| format!("SELECT lock_fence('{}', {});", guard.key().as_str(), token(guard));
    user.batch_execute(&format!("BEGIN; {}", guards.iter().map(fence).collect::<String>())).await?;
    try_join_all(guards.into_iter().map(LockGuard::release)).await?;

    let keys: Vec<String> = (0..1000).map(|number| format!("orders/{number}")).collect();
    let granted =
        async || try_join_all(keys.iter().map(async |key| locks.try_lock(key).await.optional())).await;
    assert_eq!(granted().await?.iter().flatten().count(), 0);
    assert_eq!(locks.fenced_transactions(KEY).await?.len(), 1);
    user.batch_execute("COMMIT").await?;
    assert_eq!(granted().await?.iter().flatten().count(), 1000);
    assert_eq!(locks.fenced_transactions(KEY).await?, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_does_not_abort_a_serializable_transaction() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql("CREATE TABLE orders AS SELECT 0 AS paid")?;
    postgres.sql("ALTER ROLE postgres SET default_transaction_isolation = serializable")?;
    let locks = connect(&postgres, long_ttl().with_renew_every(Duration::from_millis(50))).await?;
    let guard = locks.lock(KEY).await?;
    let (user, reader) = tokio::try_join!(client(&postgres), client(&postgres))?;
    reader.batch_execute("BEGIN; SELECT * FROM orders").await?;
    user.batch_execute("BEGIN").await?;
    fence(&user, token(&guard)).await?;
    let until = "SELECT until FROM lock_lease WHERE name = 'lock:orders/42'";
    let fenced = postgres.sql(until)?;
    becomes("a renewal", true, || Ok(postgres.sql(until)? != fenced)).await;
    Ok(user.batch_execute("UPDATE orders SET paid = 1; COMMIT").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_keys_are_fenced_in_any_encoding() -> Result<()> {
    let postgres = Postgres::start()?;
    for encoding in ["utf8", "latin1", "sql_ascii"] {
        postgres.sql(&format!("CREATE DATABASE {encoding} ENCODING '{encoding}' TEMPLATE template0"))?;
        let url: String = url_for_database(&postgres, encoding);
        let key: String = "café".repeat(250);
        let guard = PostgresLocker::connect(&url, long_ttl()).await?.lock(&key).await?;
        let user = client_at(&url).await?;
        user.batch_execute("BEGIN").await?;
        user.execute("SELECT lock_fence($1, $2)", &[&key, &token(&guard)]).await.context(encoding)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fence_rejects_an_evicted_holder() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let operator = connect(&postgres, long_ttl()).await?;
    for mode in [Evict::AtOnce, Evict::ToldFirst] {
        let guard = locks.lock(KEY).await?;
        let user = client(&postgres).await?;
        user.batch_execute("BEGIN").await?;
        fence(&user, token(&guard)).await?;
        let holder = operator.holder(KEY).await?.context("the key is held")?;
        ensure!(operator.evict(&holder, mode, Identity::here("ann")).await?, "the key was held");
        ensure!(operator.try_lock(KEY).await.optional()?.is_none(), "the transaction is still open");
        user.batch_execute("COMMIT").await?;
        assert_lost(&fence(&user, token(&guard)).await.expect_err("the holder was evicted"));
        // The server sends the error before it releases the advisory lock of the failed call.
        user.batch_execute("SELECT").await?;
        let is_free = operator.try_lock(KEY).await.optional()?.is_some();
        assert_eq!(is_free, mode == Evict::AtOnce, "only an immediate eviction frees the key");
    }
    Ok(())
}

/// The transaction's snapshot predates the next grant, so locking the row version that it sees must not be enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fence_rejects_an_old_snapshot() -> Result<()> {
    let postgres = Postgres::start()?;
    let locks = connect(&postgres, long_ttl()).await?;
    let user = client(&postgres).await?;
    for is_released in [false, true] {
        let guard = locks.lock(KEY).await?;
        user.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1 FROM lock_lease").await?;
        let old = token(&guard);
        if is_released {
            guard.release().await?;
        } else {
            expire_lease(&client(&postgres).await?).await?;
        }
        let next = locks.lock(KEY).await?;
        let error = fence(&user, old).await.expect_err("another client holds the key");
        assert_eq!(error.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{error:?}");
        user.batch_execute("ROLLBACK").await?;
        next.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fence_rejects_an_old_snapshot_after_table_maintenance() -> Result<()> {
    // Online migration tools copy the table, replay later changes on the copy, and swap the names.
    const COPY: &str = "CREATE SCHEMA copy; CREATE TABLE copy.lock_lease (LIKE lock_lease INCLUDING ALL); \
                        INSERT INTO copy.lock_lease TABLE lock_lease";
    const REPLAY: &str = "UPDATE copy.lock_lease AS stale SET token = live.token, owner = live.owner \
                          FROM public.lock_lease AS live WHERE live.name = stale.name";
    let postgres = Postgres::start()?;
    let admin = client(&postgres).await?;
    let user = client(&postgres).await?;
    for maintenance in [
        "VACUUM FREEZE lock_lease",
        "VACUUM FULL lock_lease",
        "CLUSTER lock_lease USING lock_lease_pkey",
        "REINDEX TABLE lock_lease",
        "ALTER TABLE lock_lease ADD COLUMN filler float DEFAULT random()",
        "TRUNCATE lock_lease; INSERT INTO lock_lease TABLE copy.lock_lease",
        "DROP TABLE lock_lease CASCADE; ALTER TABLE copy.lock_lease SET SCHEMA public",
        "ALTER TABLE lock_lease DROP CONSTRAINT lock_lease_pkey; ALTER TABLE lock_lease RENAME TO retired; \
         ALTER TABLE copy.lock_lease SET SCHEMA public",
        &format!("DROP SCHEMA public CASCADE; ALTER SCHEMA copy RENAME TO public; {}", setup_sql("public")),
    ] {
        for level in ["REPEATABLE READ", "SERIALIZABLE", "READ COMMITTED"] {
            admin.batch_execute("DROP SCHEMA IF EXISTS public, copy CASCADE; CREATE SCHEMA public").await?;
            admin.batch_execute(&setup_sql("public")).await?;
            let acquire = async |owner: &str| -> Result<i64> {
                let sql = format!("SELECT token FROM lock_acquire('{{lock:{KEY}}}', '{{{owner}}}', 3600000)");
                Ok(admin.query_one(&sql, &[]).await?.get(0))
            };
            let old = acquire("old").await?;
            // The session caches its plans for the table as it is now.
            fence(&user, old).await?;
            admin.batch_execute(COPY).await?;
            let begin = format!("BEGIN ISOLATION LEVEL {level}; SELECT 1");
            user.batch_execute(&begin).await?;
            expire_lease(&admin).await?;
            let new = acquire("new").await?;
            admin.batch_execute(REPLAY).await?;
            admin.batch_execute(maintenance).await?;
            let case = format!("{level} after {maintenance:.70}");
            let error = fence(&user, old).await.expect_err(&case);
            let expected = if level == "READ COMMITTED" { "LOST0" } else { "40001" };
            assert_eq!(error.code().map(SqlState::code), Some(expected), "{case}");
            user.batch_execute(&format!("ROLLBACK; {begin}")).await?;
            fence(&user, new).await.context(case)?;
            user.batch_execute("COMMIT").await?;
        }
    }
    Ok(())
}

/// The server terminates an idle transaction after one TTL, unless the application allows more. It does the same if the
/// client becomes unreachable, as after a power failure. Without these limits, the next holder would wait two hours.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_fenced_transactions_are_terminated() -> Result<()> {
    let postgres = Postgres::start()?;
    let ttl = scaled(Duration::from_secs(5));
    let short_ttl = Options::default().with_ttl(ttl).with_request_timeout(ttl * 3 / 10);
    let locks = connect(&postgres, short_ttl).await?;
    let guard = locks.lock(KEY).await?;
    for (setting, is_terminated) in
        [("", true), ("SET LOCAL idle_in_transaction_session_timeout = '1min'", false)]
    {
        let user = client(&postgres).await?;
        user.batch_execute("BEGIN").await?;
        fence(&user, token(&guard)).await?;
        user.batch_execute(setting).await?;
        // why: the timeout runs on the server's clock
        time::sleep(ttl + scaled(Duration::from_secs(1))).await;
        assert_eq!(user.batch_execute("COMMIT").await.is_err(), is_terminated, "{setting:?}");
    }
    let proxy = Proxy::start(localhost(postgres.port()))?;
    let user = client_at(&test_cluster::postgres::url(proxy.port())).await?;
    user.batch_execute("BEGIN").await?;
    fence(&user, token(&guard)).await?;
    proxy.blackhole_responses();
    drop(guard);
    Ok(soon("the key of an unreachable client", locks.lock(KEY)).await?.release().await?)
}
