//! Helpers that the integration tests share.

pub(crate) use std::time::Duration;

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use futures_util::future::{join_all, try_join_all};
pub(crate) use lock_conformance::{
    assert_handoff, assert_held_for, assert_paused, assert_rejected, becomes, hold_many, log, served, soon,
    wait,
};
pub(crate) use lock_mysql::{
    ErrorKind, LockGuard, MysqlLocker, OptionalExt, Options, SETUP_SQL,
    mysql_async::{Conn, OptsBuilder, prelude::Queryable},
};
pub(crate) use test_cluster::{Mysql, Proxy, Scaled, mysql::url};
pub(crate) use tokio::time;

pub(crate) const KEY: &str = "orders/42";
pub(crate) const TTL: Scaled = Scaled::from_secs(6);

/// Connects with a TTL so long that no lease expires or is renewed during a test.
pub(crate) async fn connect(url: &str) -> lock_mysql::Result<MysqlLocker> {
    connect_with_ttl(url, Duration::from_secs(3600)).await
}

pub(crate) async fn connect_with_ttl(url: &str, ttl: Duration) -> lock_mysql::Result<MysqlLocker> {
    log::capture();
    MysqlLocker::connect(url, Options::default().with_ttl(ttl)).await
}

/// Opens an ordinary connection, like the one that an application uses for its own queries.
pub(crate) async fn client(url: &str) -> Result<Conn> {
    Ok(Conn::new(OptsBuilder::from_opts(url).prefer_socket(false)).await?)
}

pub(crate) async fn take(locks: &MysqlLocker, key: &str) -> Result<LockGuard> {
    locks.try_lock(key).await.context("the key should be free")
}

/// Creates the tables, and an account with only the permissions that the README lists. Returns its URL.
pub(crate) fn create_account(server: &Mysql, user: &str) -> Result<String> {
    let grants: String =
        include_str!("../../README.md").lines().filter(|line| line.starts_with("GRANT")).collect();
    server.sql(&format!("{SETUP_SQL} CREATE USER {user}; {}", grants.replace("'app'", user)))?;
    Ok(server.url().replace("root", user))
}
