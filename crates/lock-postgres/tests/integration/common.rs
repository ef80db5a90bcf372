//! What these tests have in common.

use std::net::SocketAddr;
pub(crate) use std::time::Duration;

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use futures_util::future::try_join_all;
pub(crate) use lock_conformance::{assert_rejected, becomes, do_run, served, soon, wait};
pub(crate) use lock_postgres::{
    ErrorKind, LockGuard, Options, PostgresLocker, setup_sql,
    tokio_postgres::{self, Client, NoTls},
};
pub(crate) use test_cluster::{Postgres, Proxy};
pub(crate) use tokio::time;

pub(crate) const KEY: &str = "orders/42";

/// A lease that neither ends nor is renewed during a test.
pub(crate) fn lasting() -> Options {
    Options::default().with_ttl(Duration::from_secs(3600))
}

pub(crate) async fn connect(postgres: &Postgres, options: Options) -> lock_postgres::Result<PostgresLocker> {
    PostgresLocker::connect(postgres.url(), options).await
}

/// Connects as another user.
pub(crate) async fn connect_as(postgres: &Postgres, user: &str) -> lock_postgres::Result<PostgresLocker> {
    PostgresLocker::connect(url_of(postgres, user), lasting()).await
}

pub(crate) fn url_of(postgres: &Postgres, user: &str) -> String {
    postgres.url().replace("//postgres@", &format!("//{user}@"))
}

pub(crate) fn url_of_database(postgres: &Postgres, database: &str) -> String {
    format!("postgresql://postgres@127.0.0.1:{}/{database}", postgres.port())
}

/// Returns a client of the program that the locks serve.
pub(crate) async fn client(postgres: &Postgres) -> Result<Client> {
    client_at(&postgres.url()).await
}

pub(crate) async fn client_at(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Returns the address of a port of this machine.
pub(crate) fn at(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Returns the token of a hold, as SQL takes it.
pub(crate) fn token(guard: &LockGuard) -> i64 {
    guard.fencing_token().get().cast_signed()
}

/// Waits until the server answers this question so.
pub(crate) async fn says(postgres: &Postgres, question: &str, answer: &str) {
    becomes(question, answer.to_owned(), || postgres.sql(question)).await;
}
