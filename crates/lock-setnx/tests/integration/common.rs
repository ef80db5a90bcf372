//! Helpers for the integration tests.

use std::fmt::Display;
pub(crate) use std::{net::TcpListener, time::Duration};

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use futures_util::future::{join_all, try_join_all};
pub(crate) use lock_conformance::{
    HANG_TIMEOUT, assert_held_for, assert_rejected, becomes, hold_many, log, options_with_ttl, served, soon,
    wait,
};
pub(crate) use lock_setnx::{ErrorKind, LockGuard, OptionalExt, Options, SetnxLocker, Target};
use test_cluster::logins;
pub(crate) use test_cluster::{
    Behaviour::{Delay, Pass, Stall},
    Direction::{ToClient, ToServer},
    Persistence, Proxy, Redis, eventually, scaled,
};
pub(crate) use tokio::time;

pub(crate) const KEY: &str = "orders/42";
pub(crate) const NAME: &str = "lock:{df}:orders/42";
pub(crate) const QUEUE: &str = "lock:{df}#queue:orders/42";
pub(crate) const FENCE: &str = "lock:{df}#fence";

/// Returns options with a TTL so long that no lease expires or is renewed during a test. Only a notification or a
/// cleanup can unblock a waiter in time.
pub(crate) fn long_ttl() -> Options {
    log::capture();
    Options::default()
        .with_ttl(Duration::from_secs(3600))
        .with_request_timeout(scaled(Duration::from_secs(2)))
}

/// Like [`long_ttl`], for a test in which a recovery pause would only get in the way.
pub(crate) fn without_pause() -> Options {
    long_ttl().with_recovery_pause(false)
}

/// Returns options with a TTL that can expire during a test.
pub(crate) fn short_ttl() -> Options {
    log::capture();
    options_with_ttl(scaled(Duration::from_secs(3)))
}

/// Connects to `address`, which can include credentials.
pub(crate) async fn connect(address: impl Display, options: Options) -> Result<SetnxLocker> {
    log::capture();
    Ok(SetnxLocker::connect(format!("redis://{address}"), options).await?)
}

/// Starts a Redis server, and connects a locker to it through a proxy.
pub(crate) async fn proxied(options: Options) -> Result<(Redis, Proxy, SetnxLocker)> {
    let redis = Redis::start()?;
    let proxy = Proxy::start(redis.address())?;
    let locks = connect(proxy.address(), options).await?;
    Ok((redis, proxy, locks))
}

/// Creates the user `clerk`, with full access modified by these ACL rules. Returns the address with its credentials.
pub(crate) fn with_user(redis: &Redis, permissions: &[&str]) -> Result<String> {
    let all = ["ACL", "SETUSER", "clerk", "reset", "on", ">secret", "~lock:*", "&*", "+@all"];
    redis.command(&[&all, permissions].concat())?;
    Ok(format!("clerk:secret@{}", redis.address()))
}

/// Closes the connections of the user `clerk`.
pub(crate) fn disconnect_user(redis: &Redis) -> Result<()> {
    redis.command(&["CLIENT", "KILL", "USER", "clerk"]).map(drop)
}

/// Creates the user `user` with the permissions in the README, and returns the address with its credentials.
pub(crate) fn with_documented_user(redis: &Redis) -> Result<String> {
    let command = format!("ACL SETUSER {}", logins::redis_user(logins::SETNX_README, "lock"));
    redis.command(&command.split_whitespace().collect::<Vec<&str>>())?;
    Ok(format!("{}:{}@{}", logins::USER, logins::PASSWORD, redis.address()))
}

/// Waits until the queue of [`KEY`] has this many waiters.
pub(crate) async fn wait_for_queue_len(redis: &Redis, waiters: i64) {
    becomes("the queue", Some(waiters), || Ok(redis.command(&["ZCARD", QUEUE])?.as_int())).await;
}

/// Waits until this many clients are subscribed.
pub(crate) async fn wait_for_subscribers(redis: &Redis, clients: usize) {
    becomes("the number of subscribers", clients, || {
        Ok(redis.command(&["PUBSUB", "CHANNELS", "lock:*"])?.texts().len())
    })
    .await;
}

/// Waits until none of these Redis keys exists.
pub(crate) async fn wait_until_deleted(redis: &Redis, names: &[&str]) {
    becomes("the number of remaining keys", Some(0), || {
        Ok(redis.command(&[&["EXISTS"], names].concat())?.as_int())
    })
    .await;
}
