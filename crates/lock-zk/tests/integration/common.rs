//! Helpers for the integration tests.

use std::fmt::Display;
pub(crate) use std::{future::poll_fn, pin::pin, task::Poll, thread, time::Duration};

pub(crate) use anyhow::{Context, Result, anyhow, ensure};
pub(crate) use futures_util::future::{join_all, try_join_all};
pub(crate) use lock_conformance::{
    HANG_TIMEOUT, assert_handoff, assert_rejected, becomes, do_run, eventually, log, served, soon, wait,
};
pub(crate) use lock_core::backend::with_background;
pub(crate) use lock_zk::{ErrorKind, LockGuard, OptionalExt, Options, Target, ZkLocker};
pub(crate) use test_cluster::{
    Behaviour::{Delay, Pass, Stall},
    Direction::{ToClient, ToServer},
    Proxy, ZooKeeper, ZooKeeperCluster,
};
pub(crate) use tokio::{runtime, time};
pub(crate) use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Permission};

/// A TTL that never expires during a test.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(3600);

pub(crate) const KEY: &str = "orders";

/// The path of the queue of [`KEY`].
pub(crate) const QUEUE: &str = "/lock/orders";

/// Returns the options for a persistent node with an open ACL.
pub(crate) fn persistent() -> zookeeper_client::CreateOptions<'static> {
    CreateMode::Persistent.with_acls(Acls::anyone_all())
}

pub(crate) async fn locker(servers: impl Display, ttl: Duration) -> Result<ZkLocker> {
    Ok(ZkLocker::connect(&servers.to_string(), options(ttl)).await?)
}

/// Connects a locker that keeps granting locks after its nodes or its session were deleted.
pub(crate) async fn locker_without_pause(servers: impl Display) -> Result<ZkLocker> {
    Ok(ZkLocker::connect(&servers.to_string(), options(LONG_TTL).with_recovery_pause(false)).await?)
}

fn options(ttl: Duration) -> Options {
    log::capture();
    // Allow slow requests, as far as that doesn't shorten the session.
    Options::default().with_ttl(ttl).with_request_timeout((ttl / 5).min(HANG_TIMEOUT.get()))
}

/// Starts a server, and connects a locker to it through a proxy.
pub(crate) async fn proxied(ttl: Duration) -> Result<(ZooKeeper, Proxy, ZkLocker)> {
    let zookeeper = ZooKeeper::start()?;
    let proxy = Proxy::start(zookeeper.address())?;
    let locks = locker(proxy.address(), ttl).await?;
    Ok((zookeeper, proxy, locks))
}

/// Connects a plain client, as an operator would.
pub(crate) async fn operator(zookeeper: &ZooKeeper) -> Result<Client> {
    Ok(Client::connect(&zookeeper.address().to_string()).await?)
}

/// Returns the nodes of [`QUEUE`], oldest first.
pub(crate) async fn queue(operator: &Client) -> Result<Vec<String>> {
    let mut nodes = match operator.list_children(QUEUE).await {
        Err(zookeeper_client::Error::NoNode) => Vec::new(),
        nodes => nodes?,
    };
    nodes.retain(|node| node != "kept");
    nodes.sort_by_key(|node| node[node.len() - 10..].to_owned());
    Ok(nodes.into_iter().map(|node| format!("{QUEUE}/{node}")).collect())
}

pub(crate) async fn wait_for_queue_len(operator: &Client, len: usize) -> Vec<String> {
    eventually("a queue", HANG_TIMEOUT.get(), || async {
        let nodes = queue(operator).await?;
        if nodes.len() == len { Ok(nodes) } else { Err(anyhow!("{} nodes instead of {len}", nodes.len())) }
    })
    .await
}

/// Creates [`QUEUE`] with a dummy child, because the server would remove it as soon as it is empty.
pub(crate) async fn create_permanent_queue(operator: &Client) -> Result<()> {
    Ok(operator.mkdir(&format!("{QUEUE}/kept"), &persistent()).await?)
}

/// Waits until the servers confirm that the lock is held.
pub(crate) async fn assert_verified(guard: &LockGuard) {
    eventually("a verified hold", HANG_TIMEOUT.get(), || guard.verify()).await;
}

/// Retries until `key` is acquired.
pub(crate) async fn lock(locks: &ZkLocker, key: &str) -> LockGuard {
    eventually("a lock", HANG_TIMEOUT.get(), || locks.lock(key)).await
}

/// Waits until the server has at least `count` watches, from any clients.
pub(crate) async fn wait_for_watches(zookeeper: &ZooKeeper, count: usize) {
    becomes("watches", true, || {
        let response = zookeeper.command("wchs")?;
        let total = response.lines().find_map(|line| line.strip_prefix("Total watches:"));
        Ok(total.context("no count")?.trim().parse::<usize>()? >= count)
    })
    .await;
}
