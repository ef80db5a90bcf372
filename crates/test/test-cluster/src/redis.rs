//! Real Redis servers: standalone servers, replicas, single-node clusters and Sentinels.

mod builder;
mod config;
mod sentinel;
mod startup;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    Cluster, Kind, Scaled, Server, eventually,
    needs::{self, Need, Packages},
    ports::loopback,
    process::{DATA, ServerProcess},
    resp::{Connection, Value},
    servers::{Container, impl_server},
    tools::{self, Version},
};

pub use builder::RedisBuilder;
pub use config::Persistence;
use config::Settings;
pub use sentinel::Sentinel;
pub(crate) use startup::MARK_AS_NEW;

/// How long [`Redis::command`] waits for a response.
const COMMAND_TIMEOUT: Scaled = Scaled::from_secs(5);

/// The Redis server.
pub const NEED: Need = Need {
    what: "Redis",
    find: || needs::find_tool(&tools::REDIS_SERVER),
    packages: Packages::System { debian: &["redis-server", "redis-tools"], brew: "redis" },
    instead: "REDIS_SERVER_BIN to the path of redis-server",
};

/// Independent Redis servers without persistence.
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
        let response = Connection::open(loopback(port), Duration::from_secs(2))?.call(&["PING"])?;
        ensure!(response.text() == "PONG", "unexpected response to PING: {:?}", response.text());
        Ok(false)
    },
};

/// Independent Redis servers that persist every acknowledged write, which Redlock requires for its votes.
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

/// A primary, followed by its replicas.
pub const REPLICATED: Kind = Kind {
    name: "redis-replicated",
    about: "A Redis primary with two replicas",
    variable: "LOCK_TEST_REDIS_REPLICATED",
    nodes: 3,
    container: None,
    start: |count| Ok(Box::new(Redis::builder().start_with_replicas(count - 1)?)),
    ..VOLATILE
};

fn start(count: usize, persistence: Persistence) -> Result<Box<dyn Cluster>> {
    let servers = (0..count).map(|_| Redis::builder().persistence(persistence).start());
    Ok(Box::new(servers.collect::<Result<Vec<_>>>()?))
}

/// A real `redis-server` process.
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
    server: ServerProcess,
    settings: Settings,
    version: Version,
}

impl_server!(Redis);

impl Cluster for Vec<Redis> {
    fn servers(&self) -> Vec<&dyn Server> {
        self.iter().map(|redis| redis as _).collect()
    }

    fn empty(&self) -> Result<()> {
        self.iter().try_for_each(|redis| redis.restart_without_data().and_then(|()| redis.mark_as_new()))
    }

    /// Redis includes the commands that scripts call in its statistics, so this only counts commands that the backends
    /// never call from a script.
    fn requests(&self) -> Result<u64> {
        const CLIENT_COMMANDS: [&str; 7] =
            ["eval", "evalsha", "fcall", "subscribe", "ssubscribe", "unsubscribe", "sunsubscribe"];
        self.iter().flat_map(|redis| CLIENT_COMMANDS.map(|command| redis.calls(command))).sum()
    }
}

impl Redis {
    /// Starts a server with no password and no persistence.
    pub fn start() -> Result<Redis> {
        Redis::builder().start()
    }

    /// Returns a builder for configuring a server.
    pub fn builder() -> RedisBuilder {
        RedisBuilder::default()
    }

    /// Returns the URL for a client, with the password if there is one.
    pub fn url(&self) -> String {
        self.settings.url()
    }

    /// Returns the port for a client. It stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.settings.port
    }

    /// Returns the version of the server.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the data directory.
    pub fn data(&self) -> PathBuf {
        self.server.directory().join(DATA)
    }

    /// Kills the server if it is running, restarts it with the same port and data, and waits until it is ready.
    pub fn restart(&self) -> Result<()> {
        self.server.serve("redis-server", self.port(), |pid| startup::probe(&self.settings, pid))
    }

    /// Like [`restart`](Self::restart), but deletes the server's data first.
    pub fn restart_without_data(&self) -> Result<()> {
        self.kill()?;
        self.server.remove_data()?;
        self.restart()
    }

    /// Makes the server a replica of `other`, and promotes it again once it has synced. Its clients stay connected.
    pub fn copy_data_from(&self, other: &Redis) -> Result<()> {
        self.follow(other.port())?;
        startup::wait_until_replicated(self)?;
        self.promote()
    }

    /// Makes the server a replica of the one on `port`, without waiting until it has synced.
    pub fn follow(&self, port: u16) -> Result<()> {
        self.command(&["REPLICAOF", "127.0.0.1", &port.to_string()]).map(drop)
    }

    /// Makes the server a primary.
    pub fn promote(&self) -> Result<()> {
        self.command(&["REPLICAOF", "NO", "ONE"]).map(drop)
    }

    /// Waits until `count` replicas have acknowledged a new write.
    pub fn wait_for_replicas(&self, count: usize) -> Result<()> {
        eventually("the replicas to acknowledge a write", 6 * COMMAND_TIMEOUT.get(), || {
            let mut connection = self.connect(COMMAND_TIMEOUT.get())?;
            connection.call(&["PUBLISH", "unused", ""])?;
            let acks = connection.call(&["WAIT", &count.to_string(), "100"])?;
            ensure!(acks.as_int() >= Some(count.try_into()?), "WAIT returned {acks:?}");
            Ok(())
        })
    }

    /// Makes the first client of each prefix skip the recovery pause, as it does before the server's first restart.
    pub fn mark_as_new(&self) -> Result<()> {
        let response = self.connect(COMMAND_TIMEOUT.get())?.call(&MARK_AS_NEW)?;
        ensure!(response.text().starts_with("LOCKTESTSERVER"), "{response:?}");
        Ok(())
    }

    /// Sends one command on a new connection, and waits up to 5 seconds for the response.
    pub fn command<A: AsRef<[u8]>>(&self, arguments: &[A]) -> Result<Value> {
        let response = self.settings.connect(COMMAND_TIMEOUT.get())?.call(arguments)?;
        check_response(arguments, response)
    }

    /// Returns how many times `command`, such as `evalsha`, has run, including calls from scripts.
    pub fn calls(&self, command: &str) -> Result<u64> {
        let stats = self.command(&["INFO", "commandstats"])?.text();
        let line = stats.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")));
        Ok(line.and_then(|rest| rest.split(',').next()).map_or(Ok(0), str::parse)?)
    }

    /// Returns all stored data as pairs of key and value. A sorted set yields one pair per member, and a hash yields
    /// one `<field>=<value>` per field.
    pub fn dump(&self) -> Result<Vec<(String, String)>> {
        let mut connection = self.connect(COMMAND_TIMEOUT.get())?;
        let mut texts = |command: &[&str]| match check_response(command, connection.call(command)?)? {
            // The key has expired since it was listed.
            Value::Nil => anyhow::Ok(Vec::new()),
            response => Ok(response.texts()),
        };
        let mut entries = Vec::new();
        for name in texts(&["KEYS", "*"])? {
            let values = match texts(&["TYPE", &name])?.concat().as_str() {
                "zset" => texts(&["ZRANGE", &name, "0", "-1"])?,
                "hash" => texts(&["HGETALL", &name])?.chunks(2).map(|field| field.join("=")).collect(),
                _ => texts(&["GET", &name])?,
            };
            entries.extend(values.into_iter().map(|value| (name.clone(), value)));
        }
        Ok(entries)
    }

    /// Opens an authenticated connection, which waits up to `timeout` for each response.
    pub fn connect(&self, timeout: Duration) -> Result<Connection> {
        self.settings.connect(timeout)
    }
}

fn check_response<A: AsRef<[u8]>>(arguments: &[A], response: Value) -> Result<Value> {
    let Value::Error(message) = response else { return Ok(response) };
    let name = arguments.first().context("the command is empty")?;
    bail!("Redis rejected {}: {message}", String::from_utf8_lossy(name.as_ref()))
}
