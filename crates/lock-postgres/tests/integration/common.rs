//! Helpers that the integration tests share.

use std::net::SocketAddr;
pub(crate) use std::time::Duration;

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use futures_util::future::try_join_all;
pub(crate) use lock_conformance::{assert_paused, assert_rejected, becomes, do_run, log, served, soon, wait};
pub(crate) use lock_postgres::{
    ErrorKind, LockGuard, OptionalExt, Options, PostgresLocker, setup_sql,
    tokio_postgres::{self, Client, NoTls},
};
pub(crate) use test_cluster::{Postgres, Proxy};
pub(crate) use tokio::time;

pub(crate) const KEY: &str = "orders/42";

/// Returns options with a TTL so long that no lease expires or is renewed during a test.
pub(crate) fn long_ttl() -> Options {
    log::capture();
    Options::default().with_ttl(Duration::from_secs(3600))
}

pub(crate) async fn connect(postgres: &Postgres, options: Options) -> lock_postgres::Result<PostgresLocker> {
    log::capture();
    PostgresLocker::connect(postgres.url(), options).await
}

/// Connects as another user.
pub(crate) async fn connect_as(postgres: &Postgres, user: &str) -> lock_postgres::Result<PostgresLocker> {
    PostgresLocker::connect(url_for_user(postgres, user), long_ttl()).await
}

pub(crate) fn url_for_user(postgres: &Postgres, user: &str) -> String {
    postgres.url().replace("//postgres@", &format!("//{user}@"))
}

pub(crate) fn url_for_database(postgres: &Postgres, database: &str) -> String {
    format!("postgresql://postgres@127.0.0.1:{}/{database}", postgres.port())
}

/// Opens an ordinary connection, like the one that an application uses for its own queries.
pub(crate) async fn client(postgres: &Postgres) -> Result<Client> {
    client_at(&postgres.url()).await
}

pub(crate) async fn client_at(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Returns the loopback address with `port`.
pub(crate) fn localhost(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Returns the fencing token of `guard` as an SQL `bigint`.
pub(crate) fn token(guard: &LockGuard) -> i64 {
    guard.fencing_token().get().cast_signed()
}

/// Waits until `query` returns `expected`.
pub(crate) async fn wait_for_sql(postgres: &Postgres, query: &str, expected: &str) {
    becomes(query, expected.to_owned(), || postgres.sql(query)).await;
}

/// Returns the statement that cleans up after cancelled acquires, without a lock timeout.
pub(crate) fn undo_sql() -> String {
    include_str!("../../sql/undo.sql")
        .replace("@schema", "public")
        .replace("@seed", "4020368245")
        .replace("@durably", "token")
        .replace("@with_lock_timeout", "true")
        .replace("@ms_since(lease.until)", "0")
}
