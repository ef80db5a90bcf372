//! Real ZooKeeper servers: one alone, and an ensemble whose members can be cut off from each other.

mod builder;
mod config;
mod ensemble;
mod installation;
mod snapshot;

use std::{env, net::SocketAddr, path::Path};

use anyhow::{Context, Result, ensure};

use crate::{
    Kind,
    needs::{self, Lookup, Need, Packages},
    ports::loopback,
    process::{DATA, Watched, is_running, log_tail, wait_until_ready},
    servers::{Container, one_process},
    tools::{self, Version},
};

pub use builder::ZooKeeperBuilder;
use config::Settings;
pub use ensemble::ZooKeeperCluster;
pub use installation::Installation;

/// The Java runtime.
pub const JAVA: Need = Need {
    what: "Java",
    find: || match Installation::find_java() {
        Ok(java) => needs::runs(&java, "-version"),
        Err(error) => needs::absent(error, &["JAVA_HOME", tools::JAVA.env]),
    },
    packages: Packages::System { debian: &["default-jre-headless"], brew: "openjdk" },
    instead: "JAVA_HOME to the directory that contains bin/java",
};

/// The jars of ZooKeeper. Debian's package `zookeeper` only has the scripts of a service.
pub const NEED: Need = Need {
    what: "ZooKeeper",
    find: || match Installation::find_class_path() {
        Ok(classes) => {
            let first = env::split_paths(&classes).next().unwrap_or_default();
            Lookup::Found(first.display().to_string())
        }
        Err(error) => needs::absent(error, &["ZOOKEEPER_HOME"]),
    },
    packages: Packages::System {
        debian: &["libzookeeper-java", "libslf4j-java", "libsnappy-java", "libdropwizard-metrics-java"],
        brew: "zookeeper",
    },
    instead: "ZOOKEEPER_HOME to an installation of version 3.5.3 or later",
};

/// A ZooKeeper alone, or an ensemble.
pub const KIND: Kind = Kind {
    name: "zk",
    about: "A ZooKeeper cluster with three nodes, or one",
    variable: "LOCK_TEST_ZK",
    needs: &[&JAVA, &NEED],
    backends: &["lock-zk"],
    nodes: 3,
    container: Some(Container { image: "zookeeper", profile: "zk3" }),
    environment: &[],
    url: |port| format!("127.0.0.1:{port}"),
    start: |size| Ok(Box::new(ZooKeeperCluster::start(size)?)),
    leads: |port| Ok(mode(loopback(port))? == "leader"),
};

/// Containers, and a create that returns what it made.
const OLDEST: Version = Version { major: 3, minor: 5, patch: 3 };

/// A real ZooKeeper of one's own: alone, or a member of a [`ZooKeeperCluster`].
///
/// Ticks take 100 ms and sessions may have any timeout from 200 ms on. Dropping it kills the server and removes its
/// data. The same happens when this process is killed.
///
/// # Examples
///
/// ```
/// # fn main() -> anyhow::Result<()> {
/// let zookeeper = test_cluster::ZooKeeper::start()?;
/// assert_eq!(zookeeper.ask("ruok")?, "imok");
/// assert_eq!(zookeeper.mode()?, "standalone");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ZooKeeper {
    server: Watched,
    settings: Settings,
}

one_process!(ZooKeeper);

impl ZooKeeper {
    /// Starts a server alone.
    pub fn start() -> Result<ZooKeeper> {
        ZooKeeper::builder().start()
    }

    /// Makes a builder, for everything that can be chosen before the start.
    pub fn builder() -> ZooKeeperBuilder {
        ZooKeeperBuilder::default()
    }

    /// Returns the port for a client. It stays the same over restarts.
    pub fn port(&self) -> u16 {
        self.settings.port
    }

    /// Starts the server again on its port and data, and waits until it serves. Kills it first if it runs.
    pub fn restart(&self) -> Result<()> {
        self.server.start()?;
        self.wait_until_it_serves()
    }

    /// Starts the server again on its port and data, with a line added to its configuration file, which stays there.
    pub fn restart_with(&self, name: &str, value: &str) -> Result<()> {
        let mut settings = self.settings.clone();
        settings.extra.push((name.to_owned(), value.to_owned()));
        settings.write(self.server.directory())?;
        self.restart()
    }

    /// Starts the server again on its port, having forgotten everything. Kills it first if it runs.
    pub fn restart_without_data(&self) -> Result<()> {
        self.kill()?;
        self.server.remove_data()?;
        self.settings.write(self.server.directory())?;
        self.restart()
    }

    /// Starts the server again on its port and data, with one change in its data: the next child of `path` that is to
    /// be numbered gets the number `next`, as if there had been so many before it. For a server alone, and without
    /// clients: what they do meanwhile is forgotten.
    pub fn restart_numbered(&self, path: &str, next: i32) -> Result<()> {
        // It writes down all that it has when it starts.
        self.restart()?;
        self.kill()?;
        snapshot::set(&self.server.directory().join(DATA).join("version-2"), path, next)?;
        self.restart()
    }

    /// Sends one of ZooKeeper's four-letter words, such as `srvr`, `cons` or `wchs`, and returns the whole answer.
    pub fn command(&self, word: &str) -> Result<String> {
        config::ask(self.address(), word).map_err(|error| match self.pid() {
            Some(pid) if !is_running(pid) => {
                let log = log_tail(self.server.directory());
                error.context(format!("the server has ended by itself; the end of its log:\n{log}"))
            }
            _ => error,
        })
    }

    /// Returns how many packets the server has received.
    pub fn requests(&self) -> Result<u64> {
        let answer = self.command("mntr")?;
        let received = answer.lines().find_map(|line| line.strip_prefix("zk_packets_received"));
        let received = received.with_context(|| format!("it counts no packets: {}", answer.trim()))?;
        Ok(received.trim().parse::<f64>()? as u64)
    }

    /// `leader`, `follower` or `standalone`.
    pub fn mode(&self) -> Result<String> {
        read_mode(&self.command("srvr")?)
    }

    /// Returns the version of the server.
    pub fn version(&self) -> Result<Version> {
        version(self.address())
    }

    fn wait_until_it_serves(&self) -> Result<()> {
        let pid = self.pid().context("the server was killed while it was starting")?;
        let (directory, port) = (self.server.directory(), self.port());
        wait_until_ready("ZooKeeper", port, pid, directory, |_| probe(&self.settings, directory))
    }
}

fn mode(address: SocketAddr) -> Result<String> {
    read_mode(&config::ask(address, "srvr")?)
}

fn read_mode(answer: &str) -> Result<String> {
    let mode = config::field(answer, "Mode").with_context(|| format!("it answers: {}", answer.trim()))?;
    Ok(mode.to_owned())
}

fn version(address: SocketAddr) -> Result<Version> {
    let answer = config::ask(address, "srvr")?;
    let version = config::field(&answer, "Zookeeper version").and_then(Version::find);
    version.with_context(|| format!("it told no version: {}", answer.trim()))
}

/// Succeeds when a server with its data in `directory`, and no other, serves clients.
fn probe(settings: &Settings, directory: &Path) -> Result<()> {
    let address = settings.address();
    let answer = config::ask(address, "conf")?;
    let data = config::field(&answer, "dataDir").with_context(|| format!("it answers: {}", answer.trim()))?;
    ensure!(data.contains(&*directory.to_string_lossy()), "a server with its data in {data} is on the port");
    mode(address)?;
    let version = version(address)?;
    ensure!(version >= OLDEST, "it is ZooKeeper {version}, but {OLDEST} or newer is needed");
    Ok(())
}
