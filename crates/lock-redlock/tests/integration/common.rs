//! Shared test helpers, including a cluster of Redis servers that each have their own proxy.

use std::ops::Range;
pub(crate) use std::{
    iter, thread,
    time::{Duration, Instant},
};

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use futures_util::future::{join_all, try_join_all};
pub(crate) use lock_conformance::{
    HANG_TIMEOUT, assert_held_for, assert_rejected, becomes, eventually, hold_many, log, options_with_ttl,
    served, soon, wait,
};
pub(crate) use lock_redlock::{ErrorKind, LockGuard, OptionalExt, Options, RedlockLocker, Target};
pub(crate) use test_cluster::{
    Behaviour::{self, Delay, Pass, Stall, Swallow},
    Direction::{self, ToClient, ToServer},
    Persistence, Proxy, Redis, scaled,
};
pub(crate) use tokio::time;

pub(crate) const KEY: &str = "orders/42";
pub(crate) const NAME: &str = "lock:{redlock:df}:orders/42";
pub(crate) const QUEUE: &str = "lock:{redlock:df}#queue:orders/42";
pub(crate) const METADATA: &str = "lock:{redlock}#memory";
pub(crate) const FENCE: &str = "lock:{redlock:df}#fence";

pub(crate) struct Cluster {
    pub(crate) servers: Vec<Redis>,
    pub(crate) proxies: Vec<Proxy>,
}

impl Cluster {
    pub(crate) fn start(servers: usize) -> Result<Self> {
        Self::with_persistence(&vec![Persistence::Aof; servers])
    }

    pub(crate) fn with_persistence(servers: &[Persistence]) -> Result<Self> {
        log::capture();
        // The AOF survives a killed process even without fsync, so no test has to wait for the disk.
        let start = |persistence: &Persistence| match persistence {
            Persistence::ServerDefault => Redis::builder().default_config().start(),
            persistence => Redis::builder().persistence(*persistence).config("appendfsync", "no").start(),
        };
        let servers = servers.iter().map(start).collect::<Result<Vec<_>>>()?;
        let proxies = servers.iter().map(|redis| Proxy::start(redis.address())).collect::<Result<_>>()?;
        Ok(Self { servers, proxies })
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.proxies.iter().map(|proxy| format!("redis://{}", proxy.address())).collect()
    }

    pub(crate) async fn locker(&self, options: Options) -> lock_redlock::Result<RedlockLocker> {
        RedlockLocker::connect(self.urls(), options).await
    }

    /// Connects a locker that bypasses the proxies.
    pub(crate) async fn direct_locker(&self) -> lock_redlock::Result<RedlockLocker> {
        RedlockLocker::connect(self.servers.iter().map(Redis::url), long_ttl()).await
    }

    /// Runs a command on every server.
    pub(crate) fn command_all(&self, command: &[&str]) -> Result<Vec<test_cluster::resp::Value>> {
        self.servers.iter().map(|redis| redis.command(command)).collect()
    }

    /// Waits until `command` returns `expected` on every server.
    pub(crate) async fn wait_for_int(&self, command: &[&str], expected: i64) {
        let all = vec![Some(expected); self.servers.len()];
        becomes(command[0], all, || {
            Ok(self.command_all(command)?.iter().map(|response| response.as_int()).collect())
        })
        .await;
    }

    /// Returns how many servers store a lock on [`KEY`].
    pub(crate) fn votes(&self) -> Result<usize> {
        Ok(self
            .command_all(&["EXISTS", NAME])?
            .iter()
            .filter(|response| response.as_int() == Some(1))
            .count())
    }

    pub(crate) async fn wait_for_votes(&self, expected: usize) {
        becomes("servers with the key", expected, || self.votes()).await;
    }

    pub(crate) async fn wait_for_queue_len(&self, waiters: i64) {
        self.wait_for_int(&["ZCARD", QUEUE], waiters).await;
    }

    pub(crate) async fn wait_until_empty(&self) {
        self.wait_for_int(&["EXISTS", NAME, QUEUE], 0).await;
    }

    pub(crate) async fn wait_for_subscribers(&self, lockers: usize) {
        let all = vec![lockers; self.servers.len()];
        let subscribers = || {
            Ok(self
                .command_all(&["PUBSUB", "CHANNELS", "lock:#*"])?
                .iter()
                .map(|response| response.texts().len())
                .collect())
        };
        becomes("the subscribers", all, subscribers).await;
    }

    pub(crate) fn set_behaviour(&self, servers: Range<usize>, direction: Direction, behaviour: Behaviour) {
        self.proxies[servers].iter().for_each(|proxy| proxy.set(direction, behaviour));
    }

    /// Resets the connections to a server, and interrupts the handshake of the next one.
    pub(crate) fn force_failed_reconnect(&self, server: usize) {
        self.proxies[server].reset_all();
        self.proxies[server].drop_next_reply();
    }

    /// Returns how many requests each server has received through its proxy.
    pub(crate) fn requests(&self) -> Vec<u64> {
        self.proxies.iter().map(Proxy::requests).collect()
    }

    /// Waits until the servers have received no requests for a while.
    pub(crate) async fn wait_until_idle(&self) {
        eventually("the clients to be idle", HANG_TIMEOUT.get(), || async {
            let before = self.requests();
            // why: only waiting can show that clients are idle; too short a wait can miss a bug, but can't fail a test
            time::sleep(scaled(Duration::from_millis(500))).await;
            if before == self.requests() { Ok(()) } else { Err("requests are still arriving") }
        })
        .await;
    }

    /// Creates the user `clerk` on each server, with all permissions except those that `acl_rules` remove. Returns URLs
    /// with its credentials.
    pub(crate) fn with_user(&self, acl_rules: &[&str]) -> Result<Vec<String>> {
        let all = ["ACL", "SETUSER", "clerk", "reset", "on", ">secret", "~lock:*", "&*", "+@all"];
        self.command_all(&[&all, acl_rules].concat())?;
        Ok(self.urls().iter().map(|url| url.replacen("redis://", "redis://clerk:secret@", 1)).collect())
    }
}

/// Returns whether a server can vote, according to the hash named `metadata`.
pub(crate) fn can_vote(redis: &Redis, metadata: &str) -> Result<bool> {
    let has =
        |field| Ok::<_, anyhow::Error>(redis.command(&["HEXISTS", metadata, field])?.as_int() == Some(1));
    Ok(has("floor")? && !has("forgot")?)
}

/// Waits until a server can vote again. This keeps using `locks`, because only active clients restore a vote.
pub(crate) async fn wait_for_recovery(redis: &Redis, metadata: &str, locks: &RedlockLocker) {
    eventually("the vote", HANG_TIMEOUT.get(), || async {
        if let Ok(Some(guard)) = locks.try_lock("another").await.optional() {
            guard.release().await?;
        }
        ensure!(can_vote(redis, metadata)?, "the server cannot vote");
        Ok(())
    })
    .await;
}

/// Acquires and releases [`KEY`], and returns its token.
pub(crate) async fn cycle(locks: &RedlockLocker) -> Result<u64> {
    let guard = locks.lock(KEY).await?;
    let token = guard.fencing_token().get();
    guard.release().await?;
    Ok(token)
}

/// Options with a TTL so long that a waiter only finishes in time if the queues work.
pub(crate) fn long_ttl() -> Options {
    Options::default().with_ttl(Duration::from_secs(3600))
}

/// Options with a short request timeout, and a TTL that outlasts the test.
pub(crate) fn short_timeouts() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(60)))
        .with_request_timeout(scaled(Duration::from_secs(2)))
}

/// Options with a TTL that expires during the test.
pub(crate) fn short_ttl() -> Options {
    options_with_ttl(scaled(Duration::from_secs(2)))
}
