//! The conformance fixture. It starts a PostgreSQL server, or uses the one at `LOCK_TEST_POSTGRES`.

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Key, inspect::Capabilities};
use lock_postgres::{
    Options, PostgresLocker,
    tokio_postgres::{self, NoTls},
};
use test_cluster::{
    PgBouncer, Postgres,
    given::{self, Front},
    postgres,
};

/// A fixture whose clients go through PgBouncer if it is `POOLED`.
struct PostgresFixture<const POOLED: bool> {
    /// The server that the fixture started, or `None` if it uses an external one.
    server: Option<Postgres>,
    _pool: Option<PgBouncer>,
    url: String,
    /// The proxy through which the suite's clients connect, so that they can be counted.
    front: Front,
}

impl<const POOLED: bool> PostgresFixture<POOLED> {
    fn server(&self) -> Result<&Postgres> {
        self.server.as_ref().context("the server is external")
    }

    /// Returns the condition for the row of `key`.
    fn row_filter(&self, key: &Key) -> String {
        let key = key.as_str().replace('%', "%25").replace('\0', "%00").replace('\'', "''");
        format!("name = '{}:{key}'", self.front.prefix())
    }
}

impl<const POOLED: bool> Fixture for PostgresFixture<POOLED> {
    const NAME: &'static str = if POOLED { "postgres behind PgBouncer" } else { "postgres" };
    const CAPABILITIES: Capabilities = PostgresLocker::CAPABILITIES;
    const LISTS_HOLDERS: bool = true;
    const HAS_NOTIFICATIONS: bool = !POOLED;
    const HANDOFF_TRIPS: Option<[u32; 2]> = if POOLED { None } else { Some([2, 1]) };
    const RESERVATION: Option<Duration> = Some(Duration::from_millis(500));

    async fn start() -> Result<Self> {
        let (server, url) = match given::urls("LOCK_TEST_POSTGRES") {
            Some(urls) => (None, urls[0].clone()),
            None => {
                let postgres = Postgres::start()?;
                let url = postgres.url();
                (Some(postgres), url)
            }
        };
        let pool = server.as_ref().filter(|_| POOLED).map(PgBouncer::start).transpose()?;
        let front = Front::of([pool.as_ref().map_or(url.clone(), PgBouncer::url)])?;
        Ok(Self { server, _pool: pool, url, front })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        let held = "owner IS NOT NULL AND until > clock_timestamp()";
        let traces = format!("coalesce(sum(({held})::integer + cardinality(waiters)), 0)");
        let count = format!("SELECT {traces} FROM lock_lease WHERE {}", self.row_filter(key));
        // Quicker than `psql`, and without a task that the suite would count.
        let (client, connection) = tokio_postgres::connect(&self.url, NoTls).await?;
        let (response, _) = tokio::join!(async move { client.query_one(&count, &[]).await }, connection);
        Ok(usize::try_from(response?.get::<_, i64>(0))?)
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, url) = Front::parts(address);
        PostgresLocker::connect(url, options.clone().with_prefix(prefix)).await.map(AnyLocker::from)
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        postgres::sql(&self.url, &format!("DELETE FROM lock_lease WHERE {}", self.row_filter(key))).map(drop)
    }

    fn may_stop(&self) -> bool {
        self.server.is_some()
    }

    async fn pause(&self) -> Result<()> {
        self.server()?.pause()
    }

    async fn resume(&self) -> Result<()> {
        self.server()?.resume()
    }

    async fn lose_data(&self, _: &Key) -> Result<()> {
        self.server()?.sql("TRUNCATE lock_lease").map(drop)
    }

    async fn restart(&self, data: Data) -> Result<()> {
        let postgres = self.server()?;
        // A release does not wait for the disk, so flush the log with a message that does.
        postgres.sql("SELECT pg_logical_emit_message(true, '', '')")?;
        postgres.restart()?;
        if data == Data::Erased {
            postgres.sql("DROP TABLE lock_lease CASCADE")?;
        }
        // The server doesn't flush its commits, so the next client starts a pause of a minute in either case.
        PostgresLocker::connect(&self.url, Options::default()).await?;
        postgres.end_recovery_pause()
    }
}

pub(crate) fn run<const POOLED: bool>() -> ExitCode {
    lock_conformance::run::<PostgresFixture<POOLED>>()
}
