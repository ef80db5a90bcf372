//! Real Redis servers: one alone, a replica, a cluster of one node, and a Sentinel.

mod builder;
mod config;
mod sentinel;
mod startup;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    Cluster, Kind, Scaled, Server,
    needs::{self, Need, Packages},
    ports::loopback,
    process::{DATA, Watched},
    resp::{Connection, Value},
    servers::{Container, one_process},
    tools::{self, Version},
};

pub use builder::RedisBuilder;
pub use config::Persistence;
use config::Settings;
pub use sentinel::Sentinel;

/// How long [`Redis::command`] waits for an answer.
const COMMAND_TIMEOUT: Scaled = Scaled::from_secs(5);

/// The Redis server.
pub const NEED: Need = Need {
    what: "Redis",
    find: || needs::look_for(&tools::REDIS_SERVER),
    packages: Packages::System { debian: &["redis-server", "redis-tools"], brew: "redis" },
    instead: "REDIS_SERVER_BIN to the path of redis-server",
};

/// Redis servers that know nothing of each other, and keep nothing over a restart.
pub const VOLATILE: Kind = Kind {
    name: "redis",
    about: "A single Redis server",
    variable: "LOCK_TEST_REDIS",
    needs: &[&NEED],
    backends: &["lock-setnx"],
    nodes: 1,
    container: Some(Container { image: "redis", profile: "redis" }),
    environment: &[],
    url: |port| format!("redis://127.0.0.1:{port}/"),
    start: |count| start(count, Persistence::None),
    leads: |port| {
        let answer = Connection::open(loopback(port), Duration::from_secs(2))?.call(&["PING"])?;
        ensure!(answer.text() == "PONG", "it answers {:?} to PING", answer.text());
        Ok(false)
    },
};

/// The same, with all that they acknowledged kept. Redlock needs that for its votes.
pub const DURABLE: Kind = Kind {
    name: "redlock",
    about: "Five independent Redis servers",
    variable: "LOCK_TEST_REDLOCK",
    backends: &["lock-redlock"],
    nodes: 5,
    container: Some(Container { image: "redis", profile: "redlock" }),
    start: |count| start(count, Persistence::AofAlways),
    ..VOLATILE
};

fn start(count: usize, persistence: Persistence) -> Result<Box<dyn Cluster>> {
    let servers = (0..count).map(|_| Redis::builder().persistence(persistence).start());
    Ok(Box::new(servers.collect::<Result<Vec<_>>>()?))
}

/// A real `redis-server` of one's own.
///
/// Dropping it kills the server and removes its data. The same happens when this process is killed.
///
/// # Examples
///
/// ```
/// # fn main() -> anyhow::Result<()> {
/// let redis = test_cluster::Redis::builder().password("secret").start()?;
/// assert_eq!(redis.command(&["INCR", "visits"])?.as_int(), Some(1));
/// assert!(redis.url().starts_with("redis://:secret@127.0.0.1:"));
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Redis {
    server: Watched,
    settings: Settings,
    version: Version,
}

one_process!(Redis);

impl Cluster for Vec<Redis> {
    fn servers(&self) -> Vec<&dyn Server> {
        self.iter().map(|redis| redis as _).collect()
    }

    fn empty(&self) -> Result<()> {
        self.iter().try_for_each(Redis::restart_without_data)
    }

    /// Redis counts what scripts call like what clients send. The locks call none of these in their scripts.
    fn requests(&self) -> Result<u64> {
        const SENT: [&str; 7] =
            ["eval", "evalsha", "fcall", "subscribe", "ssubscribe", "unsubscribe", "sunsubscribe"];
        self.iter().flat_map(|redis| SENT.map(|command| redis.calls(command))).sum()
    }
}

impl Redis {
    /// Starts a server with no password and no persistence.
    pub fn start() -> Result<Redis> {
        Redis::builder().start()
    }

    /// Makes a builder, for everything that can be chosen before the start.
    pub fn builder() -> RedisBuilder {
        RedisBuilder::default()
    }

    /// Returns the URL for a client, with the password if there is one.
    pub fn url(&self) -> String {
        self.settings.url()
    }

    /// Returns the port for a client. It stays the same over restarts.
    pub fn port(&self) -> u16 {
        self.settings.port
    }

    /// Returns the version of the server.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the directory in which it keeps its data.
    pub fn data(&self) -> PathBuf {
        self.server.directory().join(DATA)
    }

    /// Starts the server again on its port and data, and waits until it answers. Kills it first if it runs.
    pub fn restart(&self) -> Result<()> {
        self.server.serve("redis-server", self.port(), |pid| startup::probe(&self.settings, pid))
    }

    /// Starts the server again on its port, having forgotten everything. Kills it first if it runs.
    pub fn restart_without_data(&self) -> Result<()> {
        self.kill()?;
        self.server.remove_data()?;
        self.restart()
    }

    /// Makes the server the replica of `other`, and a primary again as soon as it has the data. Its clients stay
    /// connected.
    pub fn copy_data_from(&self, other: &Redis) -> Result<()> {
        self.command(&["REPLICAOF", "127.0.0.1", &other.port().to_string()])?;
        startup::wait_until_replicated(self)?;
        self.command(&["REPLICAOF", "NO", "ONE"]).map(drop)
    }

    /// Sends one command on a connection of its own and returns the answer, waiting for it up to 5 s.
    pub fn command<A: AsRef<[u8]>>(&self, arguments: &[A]) -> Result<Value> {
        let answer = self.settings.connect(COMMAND_TIMEOUT.get())?.call(arguments)?;
        accepted(arguments, answer)
    }

    /// Returns how often `command`, such as `evalsha`, was run, also from within scripts.
    pub fn calls(&self, command: &str) -> Result<u64> {
        let stats = self.command(&["INFO", "commandstats"])?.text();
        let line = stats.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")));
        Ok(line.and_then(|rest| rest.split(',').next()).map_or(Ok(0), str::parse)?)
    }

    /// Returns all that the server keeps, by name: texts, the members of sorted sets, and fields as `<field>=<value>`.
    pub fn dump(&self) -> Result<Vec<(String, String)>> {
        let texts = |command: &[&str]| anyhow::Ok(self.command(command)?.texts());
        let mut kept = Vec::new();
        for name in texts(&["KEYS", "*"])? {
            let values = match self.command(&["TYPE", &name])?.text().as_str() {
                "zset" => texts(&["ZRANGE", &name, "0", "-1"])?,
                "hash" => texts(&["HGETALL", &name])?.chunks(2).map(|field| field.join("=")).collect(),
                _ => texts(&["GET", &name])?,
            };
            kept.extend(values.into_iter().map(|value| (name.clone(), value)));
        }
        Ok(kept)
    }

    /// Opens a connection that is logged in, on which each answer may take up to `timeout`.
    pub fn connect(&self, timeout: Duration) -> Result<Connection> {
        self.settings.connect(timeout)
    }
}

fn accepted<A: AsRef<[u8]>>(arguments: &[A], answer: Value) -> Result<Value> {
    let Value::Error(refusal) = answer else { return Ok(answer) };
    let name = arguments.first().context("a command has a name")?;
    bail!("Redis refused {}: {refusal}", String::from_utf8_lossy(name.as_ref()))
}
