//! What these tests have in common.

use std::fmt::Display;
pub(crate) use std::{net::TcpListener, time::Duration};

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use futures_util::future::{join_all, try_join_all};
pub(crate) use lock_conformance::{
    HANG_TIMEOUT, assert_held_for, assert_rejected, becomes, hold_many, log, options_with_ttl, served, soon,
    wait,
};
pub(crate) use lock_setnx::{ErrorKind, LockGuard, Options, SetnxLocker, Target};
use test_cluster::logins;
pub(crate) use test_cluster::{
    Behaviour::{Pass, Stall},
    Direction::{ToClient, ToServer},
    Persistence, Proxy, Redis, eventually, scaled,
};
pub(crate) use tokio::time;

pub(crate) const KEY: &str = "orders/42";
pub(crate) const NAME: &str = "lock:{df}:orders/42";
pub(crate) const QUEUE: &str = "lock:{df}#queue:orders/42";
pub(crate) const FENCE: &str = "lock:{df}#fence";

/// A lease so long that nothing but a notice or an undo ends a wait in time, and no renewal falls into a test.
pub(crate) fn long() -> Options {
    Options::default()
        .with_ttl(Duration::from_secs(3600))
        .with_request_timeout(scaled(Duration::from_secs(2)))
}

/// A lease that ends in a test.
pub(crate) fn brief() -> Options {
    options_with_ttl(scaled(Duration::from_secs(3)))
}

/// Connects to what is at this address, such as a proxy, or with a login before it.
pub(crate) async fn connect(to: impl Display, options: Options) -> Result<SetnxLocker> {
    Ok(SetnxLocker::connect(format!("redis://{to}"), options).await?)
}

/// A Redis, a proxy before it, and a locker behind the proxy.
pub(crate) async fn proxied(options: Options) -> Result<(Redis, Proxy, SetnxLocker)> {
    let redis = Redis::start()?;
    let proxy = Proxy::start(redis.address())?;
    let locks = connect(proxy.address(), options).await?;
    Ok((redis, proxy, locks))
}

/// Gives a server the user `clerk`, who has all rights but these, and returns the address with the login.
pub(crate) fn with_user(redis: &Redis, rights: &[&str]) -> Result<String> {
    let all = ["ACL", "SETUSER", "clerk", "reset", "on", ">secret", "~lock:*", "&*", "+@all"];
    redis.command(&[&all, rights].concat())?;
    Ok(format!("clerk:secret@{}", redis.address()))
}

/// Creates the user `clerk` with the permissions in docs/operations.md, and returns the address with its credentials.
pub(crate) fn with_documented_user(redis: &Redis) -> Result<String> {
    let page: &str = include_str!("../../../../docs/operations.md");
    let rights = page.split("# Redis permissions").nth(1).and_then(|rest| rest.split("```").nth(1));
    for command in
        rights.context("the page has rights")?.lines().filter(|line| line.starts_with("ACL SETUSER "))
    {
        redis.command(&command.split_whitespace().collect::<Vec<&str>>())?;
    }
    Ok(format!("{}:{}@{}", logins::USER, logins::PASSWORD, redis.address()))
}

/// Waits until so many stand in the queue.
pub(crate) async fn stand(redis: &Redis, waiters: i64) {
    becomes("the queue", Some(waiters), || Ok(redis.command(&["ZCARD", QUEUE])?.as_int())).await;
}

/// Waits until so many clients listen to notices.
pub(crate) async fn listen(redis: &Redis, clients: usize) {
    becomes("ears", clients, || Ok(redis.command(&["PUBSUB", "CHANNELS", "lock:*"])?.texts().len())).await;
}

/// Waits until none of the names is there.
pub(crate) async fn gone(redis: &Redis, names: &[&str]) {
    becomes("nothing", Some(0), || Ok(redis.command(&[&["EXISTS"], names].concat())?.as_int())).await;
}
