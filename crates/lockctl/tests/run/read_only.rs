//! `ls`, `show` and `runs` work as the read-only user that the manual documents for each backend.

use anyhow::{Context, Result};
use test_cluster::{Postgres, Redis, ZooKeeper, logins};

use crate::fixture::Fixture;

/// Precedes the ACL rules for a single Redis server.
const MONITOR: &str = "`lockctl runs` needs";

fn assert_queries_work(url: String, reader_url: &str) -> Result<()> {
    Fixture::new("read-only", url)?.assert_queries_work(&[("LOCKCTL_AT", reader_url)])
}

/// Creates a user with the ACL rules that follow each of `phrases` in the manual, and returns its URL.
fn redis_user(redis: &Redis, phrases: &[&str]) -> Result<String> {
    for phrase in phrases {
        let readmes = [logins::SETNX_README, logins::REDLOCK_README];
        let (_, rest) = readmes.iter().find_map(|page| page.split_once(phrase)).context("no such phrase")?;
        let rules = rest.split('`').nth(1).context("no rules")?.split_whitespace();
        redis.command(
            &["ACL", "SETUSER", "monitor", "on", ">secret"].into_iter().chain(rules).collect::<Vec<_>>(),
        )?;
    }
    Ok(redis.url().replace("://", "://monitor:secret@"))
}

#[test]
fn on_redis() -> Result<()> {
    let redis = Redis::start()?;
    // The README recommends a database of its own for the locks.
    assert_queries_work(redis.url() + "/2", &(redis_user(&redis, &[MONITOR])? + "/2"))
}

#[test]
#[cfg(feature = "redlock")]
fn on_redlock() -> Result<()> {
    let servers = [Redis::start()?, Redis::start()?, Redis::start()?];
    let user = |redis| redis_user(redis, &[MONITOR, "a monitoring user also needs"]);
    let reader_url = format!("redlock:{}", servers.iter().map(user).collect::<Result<Vec<_>>>()?.join(","));
    let fixture =
        Fixture::new("read-only", format!("redlock:{}", servers.each_ref().map(Redis::url).join(",")))?;
    fixture.assert_queries_work(&[("LOCKCTL_AT", &reader_url)])?;
    fixture.assert_exit(0, ["servers", "--at", &reader_url]).map(drop)
}

#[test]
fn on_postgres() -> Result<()> {
    let postgres = Postgres::durable()?;
    let url = postgres.url() + "?schema=locks";
    Fixture::new("setup", url.clone())?.assert_exit(0, ["run", "setup", "true"])?;
    postgres.sql(
        "CREATE ROLE monitor LOGIN; ALTER ROLE monitor SET default_transaction_read_only = on;
         GRANT USAGE ON SCHEMA locks TO monitor; GRANT SELECT ON locks.lock_lease TO monitor",
    )?;
    assert_queries_work(url.clone(), &url.replace("//postgres@", "//monitor@"))
}

#[test]
#[cfg(feature = "mysql")]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
fn on_mysql() -> Result<()> {
    let server = test_cluster::Mysql::start()?;
    Fixture::new("setup", server.url())?.assert_exit(0, ["run", "setup", "true"])?;
    server.sql("CREATE USER monitor; GRANT SELECT ON shop.lock_lease TO monitor")?;
    assert_queries_work(server.url(), &server.url().replace("root", "monitor"))
}

#[test]
#[cfg(feature = "etcd")]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
fn on_etcd() -> Result<()> {
    let etcd = test_cluster::Etcd::builder().password("secret").start()?;
    etcd.add_user("monitor", "READ")?;
    let url = |user: &str| format!("etcd:http://{user}:secret@{}", etcd.address());
    assert_queries_work(url("root"), &url("monitor"))
}

#[test]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
fn on_zookeeper() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let address = zookeeper.address();
    assert_queries_work(
        format!("zk://clerk:secret@{address}?acl=auth::cdrwa,world:anyone:r"),
        &format!("zk://{address}"),
    )
}
