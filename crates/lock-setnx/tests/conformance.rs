//! Runs the conformance suite on a real Redis server, which it starts unless `LOCK_TEST_REDIS` is set.
//!
//! With `LOCK_TEST_SECONDARY=secondary`, it tests `also_locking`, with the secondary locks under another prefix. With
//! `LOCK_TEST_REPLICAS=failover`, it tests a primary with two replicas, always on its own servers.

use std::{env, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Key, Permit, inspect::Capabilities};
use lock_setnx::{Options, SetnxLocker};
use test_cluster::{
    Persistence, Redis,
    given::{self, Front},
    logins,
    resp::Value,
};
use tokio::task::block_in_place;

struct SetnxFixture<const SECONDARY: bool, const REPLICAS: usize> {
    /// The primary and its replicas, or nothing if the tests use an external server.
    servers: Vec<Redis>,
    url: String,
    /// The proxy through which the suite's clients connect, so that they can be counted.
    front: Front,
    /// Only used to compute Redis key names, never to lock.
    operator: SetnxLocker,
}

async fn connect(url: &str, prefix: &str, options: &Options) -> lock_core::Result<SetnxLocker> {
    SetnxLocker::connect(url, options.clone().with_prefix(prefix)).await
}

fn secondary_prefix(prefix: &str) -> String {
    format!("{prefix}-old")
}

impl<const SECONDARY: bool, const REPLICAS: usize> SetnxFixture<SECONDARY, REPLICAS> {
    fn traces_of(&self, name: &str) -> Result<usize> {
        let locks = self.command(&["EXISTS", name])?.as_int().context("a count")?;
        let queue = name.replacen("}:", "}#queue:", 1);
        let waiters = self.command(&["ZCARD", &queue])?.as_int().context("a count")?;
        Ok(usize::try_from(locks + waiters)?)
    }

    fn secondary_name(&self, name: &str) -> String {
        name.replacen(self.front.prefix(), &secondary_prefix(self.front.prefix()), 1)
    }

    fn command(&self, arguments: &[&str]) -> Result<Value> {
        given::redis(&self.url, arguments)
    }

    fn server(&self) -> Result<&Redis> {
        self.servers.first().context("an external server cannot be controlled")
    }
}

impl<const SECONDARY: bool, const REPLICAS: usize> Fixture for SetnxFixture<SECONDARY, REPLICAS> {
    const NAME: &'static str = if SECONDARY {
        "also_locking"
    } else if REPLICAS > 0 {
        "setnx-failover"
    } else {
        "setnx"
    };
    /// This server has an append-only file, so a waiter confirms a grant from another locker.
    const HANDOFF_TRIPS: Option<[u32; 2]> = if SECONDARY { None } else { Some([2, 1]) };
    const CAPABILITIES: Capabilities = if SECONDARY {
        SetnxLocker::CAPABILITIES.with_max_permits(Permit::MAX_SLOTS).with_secondary()
    } else {
        SetnxLocker::CAPABILITIES
    };
    const RESERVATION: Option<Duration> = Some(lock_redis_common::RESERVATION);
    const LISTS_HOLDERS: bool = true;
    const FORMAT: Option<&'static str> = if SECONDARY { None } else { Some("A single Redis server") };

    async fn start() -> Result<Self> {
        let (servers, url) = match given::urls("LOCK_TEST_REDIS").filter(|_| REPLICAS == 0) {
            Some(urls) => (Vec::new(), urls[0].clone()),
            None => {
                let redis = Redis::builder().persistence(Persistence::AofAlways);
                let servers = logins::on_redis(redis, logins::SETNX_README).start_with_replicas(REPLICAS)?;
                let url = servers[0].url();
                (servers, url)
            }
        };
        let front = Front::of([logins::in_url(&url)])?;
        let operator = connect(&url, front.prefix(), &Options::default()).await?;
        Ok(Self { servers, url, front, operator })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        logins::check_permissions(&self.url)?;
        let name = self.operator.name_in_redis(key.as_str())?;
        // A client that has both locks counts once.
        let secondary = if SECONDARY { self.traces_of(&self.secondary_name(&name))? } else { 0 };
        Ok(self.traces_of(&name)?.max(secondary))
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, url) = Front::parts(address);
        let locks = connect(url, prefix, options).await?;
        if SECONDARY {
            return Ok(locks.also_locking(connect(url, &secondary_prefix(prefix), options).await?).into());
        }
        Ok(locks.into())
    }

    async fn lose_data(&self, _: &Key) -> Result<()> {
        self.command(&["FLUSHALL"]).map(drop)
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        let name = self.operator.name_in_redis(key.as_str())?;
        self.command(&["DEL", &name])?;
        if SECONDARY {
            self.command(&["DEL", &self.secondary_name(&name)])?;
        }
        Ok(())
    }

    async fn dump(&self) -> Result<Vec<(String, String)>> {
        self.server()?.dump()
    }

    async fn set_format(&self, number: u32) -> Result<()> {
        self.command(&["SET", &format!("{}:#format", self.front.prefix()), &number.to_string()]).map(drop)
    }

    async fn copy_hold(&self, key: &Key) -> Result<String> {
        let name = self.operator.name_in_redis(key.as_str())?;
        self.command(&["SET", &name, &format!("{:032x}:7", 1)])?;
        Ok(name)
    }

    fn may_stop(&self) -> bool {
        !self.servers.is_empty()
    }

    async fn pause(&self) -> Result<()> {
        self.server()?.pause()
    }

    async fn resume(&self) -> Result<()> {
        self.server()?.resume()
    }

    async fn maintain(&self) -> Result<()> {
        self.command(&["ACL", "SETUSER", "newcomer"])?;
        self.servers.last().context("an external server cannot be restarted")?.restart()
    }

    async fn restart(&self, data: Data) -> Result<()> {
        let redis = self.server()?;
        redis.kill()?;
        match data {
            Data::Kept => redis.restart(),
            Data::Erased => redis.restart_without_data(),
        }?;
        // Skip the recovery pause, which lasts as long as the longest TTL. The integration tests cover it.
        block_in_place(|| redis.wait_for_replicas(REPLICAS))?;
        redis.mark_as_new()?;
        self.command(&["DEL", &format!("{}:#server", self.front.prefix())]).map(drop)
    }
}

fn main() -> ExitCode {
    let is_set = |variable| env::var(variable).is_ok_and(|value| !value.is_empty());
    if is_set("LOCK_TEST_SECONDARY") {
        lock_conformance::run::<SetnxFixture<true, 0>>()
    } else if is_set("LOCK_TEST_REPLICAS") {
        lock_conformance::run::<SetnxFixture<false, 2>>()
    } else {
        lock_conformance::run::<SetnxFixture<false, 0>>()
    }
}
