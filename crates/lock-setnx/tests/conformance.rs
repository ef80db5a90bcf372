//! Runs the conformance suite on a real Redis server, which it starts unless `LOCK_TEST_REDIS` is set.

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Capabilities, Key};
use lock_setnx::{Options, SetnxLocker};
use test_cluster::{
    Persistence, Redis,
    given::{self, Front},
    logins,
    resp::Value,
};

struct SetnxFixture {
    /// `None` if the tests use an external server.
    server: Option<Redis>,
    url: String,
    /// The proxy through which the suite's clients connect, so that they can be counted.
    front: Front,
    /// Only used to compute Redis key names, never to lock.
    operator: SetnxLocker,
}

async fn connect(url: &str, prefix: &str, options: &Options) -> lock_core::Result<SetnxLocker> {
    SetnxLocker::connect(url, options.clone().with_prefix(prefix)).await
}

impl SetnxFixture {
    fn command(&self, arguments: &[&str]) -> Result<Value> {
        given::redis(&self.url, arguments)
    }

    fn server(&self) -> Result<&Redis> {
        self.server.as_ref().context("an external server cannot be controlled")
    }
}

impl Fixture for SetnxFixture {
    const NAME: &'static str = "setnx";
    /// This server has an append-only file, so a waiter confirms a grant from another locker.
    const HANDOFF_TRIPS: Option<[u32; 2]> = Some([2, 1]);
    const CAPABILITIES: Capabilities = SetnxLocker::CAPABILITIES;
    const RESERVATION: Option<Duration> = Some(lock_redis::RESERVATION);
    const LISTS_HOLDERS: bool = true;
    const FORMAT: Option<&'static str> = Some("A single Redis server");

    async fn start() -> Result<Self> {
        let (server, url) = match given::urls("LOCK_TEST_REDIS") {
            Some(urls) => (None, urls[0].clone()),
            None => {
                let redis = Redis::builder().persistence(Persistence::AofAlways);
                let redis = logins::on_redis(redis, "# Redis permissions").start()?;
                let url = redis.url();
                (Some(redis), url)
            }
        };
        let front = Front::of([logins::in_url(&url)])?;
        let operator = connect(&url, front.prefix(), &Options::default()).await?;
        Ok(Self { server, url, front, operator })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        logins::check_permissions(&self.url)?;
        let name = self.operator.name_in_redis(key.as_str())?;
        let locks = self.command(&["EXISTS", &name])?.as_int().context("a count")?;
        let queue = name.replacen("}:", "}#queue:", 1);
        let waiters = self.command(&["ZCARD", &queue])?.as_int().context("a count")?;
        Ok(usize::try_from(locks + waiters)?)
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, url) = Front::parts(address);
        connect(url, prefix, options).await.map(AnyLocker::from)
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        self.command(&["DEL", &self.operator.name_in_redis(key.as_str())?])?;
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
        self.server.is_some()
    }

    async fn pause(&self) -> Result<()> {
        self.server()?.pause()
    }

    async fn resume(&self) -> Result<()> {
        self.server()?.resume()
    }

    async fn maintain(&self) -> Result<()> {
        self.command(&["ACL", "SETUSER", "newcomer"])?;
        self.server()?.restart()
    }

    async fn restart(&self, data: Data) -> Result<()> {
        let redis = self.server()?;
        redis.kill()?;
        match data {
            Data::Kept => redis.restart(),
            Data::Erased => redis.restart_without_data(),
        }
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<SetnxFixture>()
}
