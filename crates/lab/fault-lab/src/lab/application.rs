//! An application that shares its database server and its account with the lockers.

use std::convert::Infallible;

use anyhow::{Context, Error, Result, ensure};
use lock_mysql::mysql_async::{Conn, prelude::Queryable};
use lock_postgres::tokio_postgres::{self, NoTls};
use test_cluster::{Mysql, Postgres};
use tokio::{runtime::Runtime, sync::watch, time::timeout};

use super::{Servers, workload::TIMEOUT};

/// Each session sends one request after another.
const SESSIONS: [Login; 4] = [Login::Once, Login::Once, Login::Once, Login::PerRequest];

const NOTE: &str = "thanks 😀";
const RECEIPT: &[u8] = b"\x00\xff\xfe\x80";

/// The test server's `max_connections` is fixed, so the database gets the limit that ordinary roles have by default.
const POSTGRES_SETUP: &str = "ALTER DATABASE postgres CONNECTION LIMIT 97;
    CREATE TABLE public.orders (note text, receipt bytea); GRANT INSERT ON public.orders TO app";

const MYSQL_SETUP: &str = "SET GLOBAL max_connections = DEFAULT, GLOBAL max_connect_errors = DEFAULT;
    CREATE TABLE orders (note TEXT CHARACTER SET utf8mb4, receipt BLOB); GRANT INSERT ON orders TO app";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Login {
    /// The connection stays open, as in a pool.
    Once,
    PerRequest,
}

/// The result of a session's latest request. A session stops at its first error.
type Latest = Result<(), String>;

/// A running application. Dropping it stops the traffic.
pub(crate) struct Application {
    runtime: Runtime,
    url: String,
    sessions: [watch::Receiver<Latest>; SESSIONS.len()],
}

impl Application {
    /// Creates the application's table, and starts the traffic. The account must already exist.
    pub(crate) fn start(servers: &Servers) -> Result<Self> {
        match servers.downcast::<Postgres>() {
            Some(postgres) => postgres.sql(POSTGRES_SETUP)?,
            None => servers.get::<Mysql>()?.sql(MYSQL_SETUP)?,
        };
        let (runtime, url) = (Runtime::new()?, servers.urls(servers.addresses()));
        let sessions = SESSIONS.map(|login| {
            let (url, (latest, session)) = (url.clone(), watch::channel(Ok(())));
            runtime.spawn(async move {
                let Err(error) = run_session(&url, login, &latest).await;
                latest.send(Err(format!("{error:#}"))).ok();
            });
            session
        });
        Ok(Self { runtime, url, sessions })
    }

    /// Waits until every session has completed another request. Fails if a login or a query has ever failed.
    pub(crate) fn check(&self) -> Result<()> {
        self.sessions.clone().into_iter().try_for_each(|mut session| {
            session.mark_unchanged();
            let next = self.runtime.block_on(async { timeout(TIMEOUT.get(), session.changed()).await });
            session.borrow().clone().map_err(Error::msg)?;
            ensure!(matches!(next, Ok(Ok(()))), "a session completes no request");
            Ok(())
        })
    }

    /// Opens a connection that sends no queries.
    pub(crate) fn log_in(&self) -> Result<Connection> {
        self.runtime.block_on(Connection::open(&self.url))
    }
}

async fn run_session(url: &str, login: Login, latest: &watch::Sender<Latest>) -> Result<Infallible> {
    let mut connection = Connection::open(url).await?;
    loop {
        connection.request().await.context("a query failed")?;
        latest.send(Ok(()))?;
        if login == Login::PerRequest {
            // The old connection is closed afterward, so each login needs a free one on the server.
            connection = Connection::open(url).await?;
        }
    }
}

pub(crate) enum Connection {
    Postgres(tokio_postgres::Client),
    Mysql(Conn),
}

impl Connection {
    async fn open(url: &str) -> Result<Self> {
        const FAILED: &str = "a login failed";
        if url.starts_with("mysql:") {
            let url = format!("{url}?prefer_socket=false");
            return Conn::from_url(url).await.map(Self::Mysql).context(FAILED);
        }
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.context(FAILED)?;
        tokio::spawn(connection);
        Ok(Self::Postgres(client))
    }

    /// Sends an emoji and binary data, as parameters and then as literals. The second statement is slow, so that a
    /// locker that lists the server's sessions almost always sees one.
    async fn request(&mut self) -> Result<()> {
        match self {
            Self::Postgres(client) => {
                client.execute("INSERT INTO orders VALUES ($1, $2)", &[&NOTE, &RECEIPT]).await?;
                client.batch_execute(&format!(r"SELECT pg_sleep(0.1), '{NOTE}', bytea '\x00ff'")).await?;
            }
            Self::Mysql(conn) => {
                conn.exec_drop("INSERT INTO orders VALUES (?, ?)", (NOTE, RECEIPT)).await?;
                let slow = [b"SELECT SLEEP(0.1), '", NOTE.as_bytes(), b"', _binary'", RECEIPT, b"'"];
                conn.query_drop(slow.concat()).await?;
            }
        }
        Ok(())
    }
}
