//! PostgreSQL's advisory locks, and the bare protocol: the fewest writes that a lock in a table needs.

use std::collections::HashMap;

use anyhow::{Result, ensure};
use lock_postgres::tokio_postgres::{self, Client, NoTls, Statement};
use parking_lot::Mutex;
use sqlx::{
    PgPool, Postgres,
    pool::PoolConnection,
    postgres::{PgAdvisoryLock, PgAdvisoryLockGuard, PgPoolOptions},
};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::MAX_CONNECTIONS;
use crate::{
    load::Lock,
    subject::{Role, Subject},
};

const CREATE_TABLES: &str = "\
    CREATE TABLE IF NOT EXISTS floor (key text PRIMARY KEY, held bool) WITH (fillfactor = 50); \
    CREATE TABLE IF NOT EXISTS tokens (key text PRIMARY KEY, token bigint) WITH (fillfactor = 50)";

/// The acquire commits synchronously. The release doesn't need to wait for the disk.
const BARE_PROTOCOL: [&str; 2] = [
    "INSERT INTO floor VALUES ($1, true) ON CONFLICT (key) DO UPDATE SET held = true WHERE NOT floor.held",
    "UPDATE floor SET held = false WHERE key = $1 RETURNING set_config('synchronous_commit', 'off', true)",
];

const ADVISORY: [&str; 2] = [
    "SELECT pg_advisory_lock(hashtextextended($1, 0))",
    "SELECT pg_advisory_unlock(hashtextextended($1, 0))",
];

/// The least that a fair lock with a durable fencing token can do: an advisory lock, and one commit.
const ADVISORY_WITH_TOKEN: [&str; 2] = [
    "INSERT INTO tokens SELECT $1, 1 FROM pg_advisory_lock(hashtextextended($1, 0)) \
     ON CONFLICT (key) DO UPDATE SET token = tokens.token + 1 RETURNING token",
    ADVISORY[1],
];

/// Each run gets a new pool, because the idle pools of all subjects together would exceed the server's connection
/// limit. A pool opens its connections before the run starts, so that connecting is not measured.
pub(super) fn subjects(url: &str) -> Vec<Subject> {
    let subject = |name: &'static str, role: Role, statements: [&'static str; 2]| {
        let url = url.to_owned();
        Subject::with_pool(name, role, move |tasks| StatementPool::open(url.clone(), statements, tasks))
    };
    let url = url.to_owned();
    vec![
        subject("two row writes", Role::BareProtocol, BARE_PROTOCOL),
        subject("pg_advisory_lock", Role::OtherLibrary, ADVISORY),
        subject("pg_advisory_lock and a token", Role::OtherLibrary, ADVISORY_WITH_TOKEN),
        Subject::with_pool("sqlx, PgAdvisoryLock", Role::OtherLibrary, move |tasks| {
            SqlxLocks::open(url.clone(), tasks)
        }),
    ]
}

/// A lock that consists of a lock and an unlock statement. Each holder and each waiter occupies a connection.
struct StatementPool {
    url: String,
    statements: [&'static str; 2],
    idle: Mutex<Vec<Connection>>,
    permits: Semaphore,
}

type Connection = (Client, [Statement; 2]);

impl StatementPool {
    async fn open(url: String, statements: [&'static str; 2], tasks: usize) -> Result<Self> {
        let pool = Self { url, statements, idle: Mutex::default(), permits: Semaphore::new(MAX_CONNECTIONS) };
        for _ in 0..tasks.min(MAX_CONNECTIONS) {
            let connection = pool.connect().await?;
            pool.idle.lock().push(connection);
        }
        Ok(pool)
    }

    async fn check_out(&self) -> Result<Connection> {
        let idle: Option<Connection> = self.idle.lock().pop();
        match idle {
            Some(connection) => Ok(connection),
            None => self.connect().await,
        }
    }

    async fn connect(&self) -> Result<Connection> {
        let (client, connection) = tokio_postgres::connect(&self.url, NoTls).await?;
        tokio::spawn(connection);
        client.batch_execute(CREATE_TABLES).await?;
        let [lock, unlock] = self.statements;
        let prepared = [client.prepare(lock).await?, client.prepare(unlock).await?];
        Ok((client, prepared))
    }
}

impl Lock for StatementPool {
    type Held<'a> = (&'static str, Connection, SemaphorePermit<'a>);

    async fn acquire(&self, key: &'static str) -> Result<Self::Held<'_>> {
        let permit = self.permits.acquire().await?;
        let (client, prepared) = self.check_out().await?;
        let locked = client.execute(&prepared[0], &[&key]).await?;
        ensure!(locked == 1, "the floor does not wait, and {key} was taken");
        Ok((key, (client, prepared), permit))
    }

    async fn release(&self, (key, (client, prepared), _permit): Self::Held<'_>) -> Result<()> {
        client.execute(&prepared[1], &[&key]).await?;
        self.idle.lock().push((client, prepared));
        Ok(())
    }
}

/// Advisory locks as an application with a sqlx pool uses them.
struct SqlxLocks {
    pool: PgPool,
    /// Cached and leaked, because a guard borrows its lock and creating a lock hashes its name.
    locks: Mutex<HashMap<&'static str, &'static PgAdvisoryLock>>,
}

impl SqlxLocks {
    async fn open(url: String, tasks: usize) -> Result<Self> {
        let size = tasks.min(MAX_CONNECTIONS) as u32;
        // `connect` returns once the pool has its minimum number of connections.
        let pool = PgPoolOptions::new()
            .min_connections(size)
            .max_connections(MAX_CONNECTIONS as u32)
            .connect(&url)
            .await?;
        Ok(Self { pool, locks: Mutex::default() })
    }
}

impl Lock for SqlxLocks {
    type Held<'a> = PgAdvisoryLockGuard<'static, PoolConnection<Postgres>>;

    async fn acquire(&self, key: &'static str) -> Result<Self::Held<'_>> {
        let lock =
            *self.locks.lock().entry(key).or_insert_with(|| Box::leak(PgAdvisoryLock::new(key).into()));
        Ok(lock.acquire(self.pool.acquire().await?).await?)
    }

    async fn release(&self, held: Self::Held<'_>) -> Result<()> {
        held.release_now().await?;
        Ok(())
    }

    async fn close(&self) {
        self.pool.close().await;
    }
}
