//! Runs the conformance suite. It starts a MariaDB or MySQL server, or uses the one at `LOCK_TEST_MYSQL`.

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Key, Options, inspect::Capabilities};
use lock_mysql::{
    MysqlLocker,
    mysql_async::{Conn, OptsBuilder, prelude::Queryable},
};
use test_cluster::{
    Mysql,
    given::{self, Front},
};

struct MysqlFixture {
    /// The server that the fixture started, or `None` if it uses an external one.
    server: Option<Mysql>,
    url: String,
    front: Front,
}

impl MysqlFixture {
    fn server(&self) -> Result<&Mysql> {
        self.server.as_ref().context("the server is external")
    }

    /// Runs a `SELECT` or `DELETE` on the row of `key`.
    async fn on_row(&self, statement: &str, key: &Key) -> Result<Option<usize>> {
        let mut conn = Conn::new(OptsBuilder::from_opts(&*self.url).prefer_socket(false)).await?;
        let sql = format!("{statement} FROM lock_lease WHERE id = UNHEX(SHA2(?, 256))");
        let value = conn.exec_first(sql, (format!("{} {}", self.front.prefix(), key.as_str()),)).await?;
        conn.disconnect().await?;
        Ok(value)
    }
}

impl Fixture for MysqlFixture {
    const NAME: &'static str = "mysql";
    const CAPABILITIES: Capabilities = MysqlLocker::CAPABILITIES;
    const LISTS_HOLDERS: bool = true;
    const HAS_NOTIFICATIONS: bool = false;
    const RESERVATION: Option<Duration> = Some(Duration::from_millis(500));

    async fn start() -> Result<Self> {
        let (url, server) = match given::urls("LOCK_TEST_MYSQL") {
            Some(urls) => (urls[0].clone(), None),
            None => Mysql::start().map(|server| (server.url(), Some(server)))?,
        };
        // The proxy can't count encrypted requests.
        Ok(Self { front: Front::of([format!("{url}?ssl-mode=disabled")])?, server, url })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        let count = "SELECT (expires > UNIX_TIMESTAMP(NOW(6)) * 1000000) + LENGTH(RTRIM(queue)) DIV 12";
        Ok(self.on_row(count, key).await?.unwrap_or(0))
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, url) = Front::parts(address);
        MysqlLocker::connect(url, options.clone().with_prefix(prefix)).await.map(AnyLocker::from)
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        self.on_row("DELETE", key).await.map(drop)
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

    async fn maintain(&self) -> Result<()> {
        self.server()?.sql("ALTER TABLE lock_lease FORCE; FLUSH TABLES")?;
        // A rebuild can look like a restore. The next client then starts a pause, which must not delay the other tests.
        MysqlLocker::connect(&self.url, Options::default()).await?;
        self.server()?
            .sql("UPDATE lock_lease SET released = 1 WHERE name = '%server' AND released > 0")
            .map(drop)
    }

    async fn lose_data(&self, _: &Key) -> Result<()> {
        self.server()?.sql("TRUNCATE lock_lease").map(drop)
    }

    async fn restart(&self, data: Data) -> Result<()> {
        if data == Data::Erased {
            self.server()?.sql("TRUNCATE lock_lease")?;
            // This starts a pause of a minute.
            MysqlLocker::connect(&self.url, Options::default()).await?;
            self.server()?.end_recovery_pause()?;
        }
        self.server()?.restart()
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<MysqlFixture>()
}
