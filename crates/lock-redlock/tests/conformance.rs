//! Runs the conformance suite on five Redis servers. It starts them, unless `LOCK_TEST_REDLOCK` lists existing ones.

use std::{
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Key, inspect::Capabilities};
use lock_redlock::{Options, RedlockLocker};
use test_cluster::{
    Persistence, Redis, eventually,
    given::{self, Front},
    logins,
    resp::Value,
    scaled,
};

const SERVERS: usize = 5;

struct RedlockFixture {
    /// The servers that the fixture started. Empty if it uses existing ones.
    servers: Vec<Redis>,
    urls: Vec<String>,
    /// The proxies through which the suite's clients connect, so that their traffic can be counted.
    front: Front,
    /// Only used to compute Redis key names, never to lock.
    operator: RedlockLocker,
}

async fn connect(urls: &str, prefix: &str, options: &Options) -> lock_core::Result<RedlockLocker> {
    let options = options.clone().with_prefix(prefix);
    RedlockLocker::connect(urls.split(','), options).await
}

fn number(value: Option<&Value>) -> Result<usize> {
    let number = value.and_then(Value::as_int).context("a number")?;
    Ok(usize::try_from(number)?)
}

impl RedlockFixture {
    fn locks(&self, name: &str) -> Result<usize> {
        let locks = |url: &String| number(Some(&given::redis(url, &["EXISTS", name])?));
        self.urls.iter().map(locks).sum()
    }

    /// Counts the waiters and reservations on all servers.
    fn queue_entries(&self, name: &str) -> Result<usize> {
        let queue = name.replacen("}:", "}#queue:", 1);
        self.urls.iter().map(|url| number(Some(&given::redis(url, &["ZCARD", &queue])?))).sum()
    }
}

impl Fixture for RedlockFixture {
    const NAME: &'static str = "redlock";
    const CAPABILITIES: Capabilities = RedlockLocker::CAPABILITIES;
    const CONCURRENCY: usize = 4;
    const LISTS_HOLDERS: bool = true;
    const FORMAT: Option<&'static str> = Some("Redlock");
    const HANDOFF_TRIPS: Option<[u32; 2]> = Some([2, 1]);

    async fn start() -> Result<Self> {
        let (servers, urls) = match given::urls("LOCK_TEST_REDLOCK") {
            Some(urls) => (Vec::new(), urls),
            None => {
                // The AOF survives a killed process even without fsync, so no test has to wait for the disk.
                let redis = || {
                    let redis = Redis::builder().persistence(Persistence::Aof).config("appendfsync", "no");
                    logins::on_redis(redis, logins::REDLOCK_README)
                };
                let servers = (0..SERVERS).map(|_| redis().start()).collect::<Result<Vec<_>>>()?;
                let urls = servers.iter().map(Redis::url).collect();
                (servers, urls)
            }
        };
        ensure!(urls.len() == SERVERS, "LOCK_TEST_REDLOCK must name {SERVERS} servers, not {}", urls.len());
        let front = Front::of(urls.iter().map(|url| logins::in_url(url)))?;
        let operator = connect(&urls.join(","), front.prefix(), &Options::default()).await?;
        Ok(Self { servers, urls, front, operator })
    }

    /// A lock on a majority counts as one trace. Anything less is checked again, because an acquire or a release
    /// returns once a majority has responded, while its other requests may still be in flight.
    async fn traces(&self, key: &Key) -> Result<usize> {
        self.urls.iter().try_for_each(|url| logins::check_permissions(url))?;
        let name = self.operator.name_in_redis(key.as_str())?;
        let started = Instant::now();
        loop {
            let locks = self.locks(&name)?;
            let queue_entries = self.queue_entries(&name)?;
            if locks > SERVERS / 2 {
                return Ok(1 + queue_entries);
            }
            if locks + queue_entries == 0 || started.elapsed() > Duration::from_millis(200) {
                return Ok(locks + queue_entries);
            }
            // why: a bounded poll of a condition
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, urls) = Front::parts(address);
        connect(urls, prefix, options).await.map(AnyLocker::from)
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        let name = self.operator.name_in_redis(key.as_str())?;
        // A vote request that is still in flight would recreate the key after its deletion.
        eventually("all servers to have the key", scaled(Duration::from_secs(5)), || {
            let locks = self.locks(&name)?;
            ensure!(locks == SERVERS, "only {locks} servers have the key");
            Ok(())
        })?;
        for url in &self.urls {
            given::redis(url, &["DEL", &name])?;
        }
        Ok(())
    }

    async fn dump(&self) -> Result<Vec<(String, String)>> {
        Ok(self.servers.iter().map(Redis::dump).collect::<Result<Vec<_>>>()?.concat())
    }

    /// Changing the format on one server is enough.
    async fn set_format(&self, number: u32) -> Result<()> {
        let name = format!("{}:#format", self.front.prefix());
        given::redis(&self.urls[1], &["SET", &name, &number.to_string()]).map(drop)
    }

    async fn copy_hold(&self, key: &Key) -> Result<String> {
        let name = self.operator.name_in_redis(key.as_str())?;
        for url in &self.urls {
            given::redis(url, &["SET", &name, &format!("{:032x}:7", 1)])?;
        }
        Ok(name)
    }

    fn may_stop(&self) -> bool {
        !self.servers.is_empty()
    }

    async fn pause(&self) -> Result<()> {
        self.servers.iter().try_for_each(Redis::pause)
    }

    async fn resume(&self) -> Result<()> {
        self.servers.iter().try_for_each(Redis::resume)
    }

    async fn maintain(&self) -> Result<()> {
        for url in &self.urls {
            given::redis(url, &["ACL", "SETUSER", "newcomer"])?;
        }
        self.servers[0].restart()
    }

    async fn restart(&self, data: Data) -> Result<()> {
        self.servers.iter().try_for_each(Redis::kill)?;
        self.servers.iter().try_for_each(|redis| match data {
            Data::Kept => redis.restart(),
            Data::Erased => redis.restart_without_data(),
        })
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<RedlockFixture>()
}
