//! A set of servers, each behind a proxy of its own, and what else these tests have in common.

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
pub(crate) use lock_redlock::{ErrorKind, LockGuard, Options, RedlockLocker, Target};
pub(crate) use test_cluster::{
    Behaviour::{self, Delay, Pass, Stall, Swallow},
    Direction::{self, ToClient, ToServer},
    Persistence, Proxy, Redis, scaled,
};
pub(crate) use tokio::time;

pub(crate) const KEY: &str = "orders/42";
pub(crate) const NAME: &str = "lock:{redlock:df}:orders/42";
pub(crate) const QUEUE: &str = "lock:{redlock:df}#queue:orders/42";
pub(crate) const MEMORY: &str = "lock:{redlock}#memory";
pub(crate) const FENCE: &str = "lock:{redlock:df}#fence";

pub(crate) struct Set {
    pub(crate) servers: Vec<Redis>,
    pub(crate) proxies: Vec<Proxy>,
}

impl Set {
    pub(crate) fn start(servers: usize) -> Result<Self> {
        Self::of(&vec![Persistence::Aof; servers])
    }

    pub(crate) fn of(servers: &[Persistence]) -> Result<Self> {
        // What was written survives a kill, and no test waits for the disk.
        let start = |kept: &Persistence| match kept {
            Persistence::ServerDefault => Redis::builder().default_config().start(),
            kept => Redis::builder().persistence(*kept).config("appendfsync", "no").start(),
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

    /// A locker that is not behind the proxies.
    pub(crate) async fn direct(&self) -> lock_redlock::Result<RedlockLocker> {
        RedlockLocker::connect(self.servers.iter().map(Redis::url), long()).await
    }

    /// Asks each server the same.
    pub(crate) fn ask(&self, command: &[&str]) -> Result<Vec<test_cluster::resp::Value>> {
        self.servers.iter().map(|redis| redis.command(command)).collect()
    }

    /// Waits until each server gives this number.
    pub(crate) async fn number(&self, command: &[&str], expected: i64) {
        let all = vec![Some(expected); self.servers.len()];
        becomes(command[0], all, || Ok(self.ask(command)?.iter().map(|told| told.as_int()).collect())).await;
    }

    /// How many servers have [`KEY`].
    pub(crate) fn votes(&self) -> Result<usize> {
        Ok(self.ask(&["EXISTS", NAME])?.iter().filter(|told| told.as_int() == Some(1)).count())
    }

    pub(crate) async fn has_votes(&self, expected: usize) {
        becomes("servers with the key", expected, || self.votes()).await;
    }

    pub(crate) async fn stand(&self, waiters: i64) {
        self.number(&["ZCARD", QUEUE], waiters).await;
    }

    pub(crate) async fn has_nothing(&self) {
        self.number(&["EXISTS", NAME, QUEUE], 0).await;
    }

    pub(crate) async fn listen(&self, lockers: usize) {
        let all = vec![lockers; self.servers.len()];
        let ears = || {
            Ok(self.ask(&["PUBSUB", "CHANNELS", "lock:#*"])?.iter().map(|told| told.texts().len()).collect())
        };
        becomes("ears", all, ears).await;
    }

    pub(crate) fn delay(&self, servers: Range<usize>, direction: Direction, behaviour: Behaviour) {
        self.proxies[servers].iter().for_each(|proxy| proxy.set(direction, behaviour));
    }

    /// How many requests each server got through its proxy.
    pub(crate) fn requests(&self) -> Vec<u64> {
        self.proxies.iter().map(Proxy::requests).collect()
    }

    /// Waits until the servers are asked nothing for a while.
    pub(crate) async fn silence(&self) {
        eventually("silence", HANG_TIMEOUT.get(), || async {
            let before = self.requests();
            // why: silence can only be shown by letting time pass; too short a time hides a fault but invents none
            time::sleep(scaled(Duration::from_millis(500))).await;
            if before == self.requests() { Ok(()) } else { Err("requests go on") }
        })
        .await;
    }

    /// Gives each server the user `clerk`, who has all rights but these, and returns the addresses with the login.
    pub(crate) fn with_user(&self, rights: &[&str]) -> Result<Vec<String>> {
        let all = ["ACL", "SETUSER", "clerk", "reset", "on", ">secret", "~lock:*", "&*", "+@all"];
        self.ask(&[&all, rights].concat())?;
        Ok(self.urls().iter().map(|url| url.replacen("redis://", "redis://clerk:secret@", 1)).collect())
    }
}

/// Whether a server has its vote, by what it remembers under the name `memory`.
pub(crate) fn remembers(redis: &Redis, memory: &str) -> Result<bool> {
    let has = |field| Ok::<_, anyhow::Error>(redis.command(&["HEXISTS", memory, field])?.as_int() == Some(1));
    Ok(has("floor")? && !has("forgot")?)
}

/// Waits until a server has its vote back, which it gets at the request of those who need it.
pub(crate) async fn has_vote(redis: &Redis, memory: &str, locks: &RedlockLocker) {
    eventually("the vote", HANG_TIMEOUT.get(), || async {
        if let Ok(Some(guard)) = locks.try_lock("another").await {
            guard.release().await?;
        }
        ensure!(remembers(redis, memory)?, "it has none");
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

/// A lease so long that nothing but the queues can end a wait in time.
pub(crate) fn long() -> Options {
    Options::default().with_ttl(Duration::from_secs(3600))
}

/// A lease so long that it never ends in a test, with requests that time out soon.
pub(crate) fn patient() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(60)))
        .with_request_timeout(scaled(Duration::from_secs(2)))
}

/// A lease that ends in a test.
pub(crate) fn brief() -> Options {
    options_with_ttl(scaled(Duration::from_secs(2)))
}
