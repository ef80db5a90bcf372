//! Two instances of the shop, with their own servers.

use std::{array, time::Duration};

use anyhow::{Context, Result, ensure};
use test_cluster::{PgBouncer, Postgres, Program, Redis, eventually};
use tokio::{runtime::Runtime, task::JoinHandle, time};
use tokio_postgres::{Client, NoTls, Row};

use crate::buyers::{Buyers, Sale};

/// The timeout for a test. It is far shorter than the one-hour TTL that one test uses.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The fields are dropped in order, so the servers outlive their clients.
pub(crate) struct Fleet {
    runtime: Runtime,
    /// Kept open, because a sale could finish in the time that it takes to connect.
    database: Client,
    pub(crate) instances: [Program; 2],
    _pooler: Option<PgBouncer>,
    _postgres: Postgres,
    _redis: Option<Redis>,
}

impl Fleet {
    /// Starts PostgreSQL and both instances. A killed instance's locks expire after `ttl`.
    pub(crate) fn start(ttl: &str) -> Result<Self> {
        let postgres = Postgres::start()?;
        Self::start_instances([postgres.url(), postgres.url()], ttl, postgres, None, None)
    }

    /// Like `start`, but stores the locks in Redis.
    pub(crate) fn start_with_redis(ttl: &str) -> Result<Self> {
        let postgres = Postgres::start()?;
        let redis = Redis::start()?;
        Self::start_instances([postgres.url(), redis.url()], ttl, postgres, None, Some(redis))
    }

    /// Like `start`, but with PgBouncer between the instances and the database.
    pub(crate) fn start_behind_pooler(ttl: &str) -> Result<Self> {
        let postgres = Postgres::start()?;
        let pooler = PgBouncer::start(&postgres)?;
        Self::start_instances([pooler.url(), pooler.url()], ttl, postgres, Some(pooler), None)
    }

    fn start_instances(
        [database, locks]: [String; 2],
        ttl: &str,
        postgres: Postgres,
        pooler: Option<PgBouncer>,
        redis: Option<Redis>,
    ) -> Result<Self> {
        let settings = [
            ("LOCKS_AT", locks),
            ("DATABASE_URL", database),
            ("LOCK_TTL", ttl.to_owned()),
            ("PAYMENT_TAKES", "500ms".to_owned()),
            ("RUST_LOG", "info".to_owned()),
        ];
        let start = || Program::start(env!("CARGO_BIN_EXE_shop"), &settings);
        let instances = [start()?, start()?];
        let runtime = Runtime::new()?;
        let (database, connection) = runtime.block_on(tokio_postgres::connect(&postgres.url(), NoTls))?;
        runtime.spawn(connection);
        Ok(Self { runtime, database, instances, _pooler: pooler, _postgres: postgres, _redis: redis })
    }

    /// Spawns the future that `requests` returns.
    pub(crate) fn spawn<T, F>(&self, requests: impl FnOnce(Buyers) -> F) -> JoinHandle<Result<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let _entered = self.runtime.enter();
        self.runtime.spawn(requests(Buyers::new(array::from_fn(|number| self.instances[number].address()))))
    }

    /// Waits for a spawned task, with a timeout.
    pub(crate) fn wait<T>(&self, buyers: JoinHandle<Result<T>>) -> Result<T> {
        let result = self.runtime.block_on(async { time::timeout(TEST_TIMEOUT, buyers).await });
        result.with_context(|| {
            format!("timed out waiting for responses; last log lines of the second instance:\n{}", self.log())
        })??
    }

    /// Waits until the sale of `order` is in progress.
    pub(crate) fn wait_until_selling(&self, order: usize) -> Result<()> {
        let statement = format!("SELECT FROM orders WHERE id = {order} AND buyer IS NOT NULL AND NOT sold");
        eventually("a sale to begin", TEST_TIMEOUT, || {
            ensure!(!self.query(&statement)?.is_empty(), "the sale of order {order} is not in progress");
            Ok(())
        })
    }

    /// Returns the sales that are recorded in the database.
    pub(crate) fn sales(&self) -> Result<Vec<Sale>> {
        let sales = self.query("SELECT order_id, buyer FROM sales ORDER BY order_id, buyer")?;
        Ok(sales.iter().map(|sale| (sale.get("order_id"), sale.get("buyer"))).collect())
    }

    /// Returns how often a buyer was charged.
    pub(crate) fn charges(&self) -> usize {
        self.instances.iter().map(|instance| instance.log().matches(": charged").count()).sum()
    }

    fn query(&self, statement: &str) -> Result<Vec<Row>> {
        Ok(self.runtime.block_on(self.database.query(statement, &[]))?)
    }

    fn log(&self) -> String {
        let log = self.instances[1].log();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }
}
