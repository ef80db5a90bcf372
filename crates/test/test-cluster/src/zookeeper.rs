//! Real ZooKeeper servers, standalone or in an ensemble whose members can be partitioned from each other.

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
    process::{DATA, ServerProcess, is_running, log_tail, wait_until_ready},
    servers::{Container, impl_server},
    tools::{self, Version},
};

pub use builder::ZooKeeperBuilder;
use config::Settings;
pub use ensemble::ZooKeeperCluster;
pub use installation::Installation;

/// The Java runtime.
pub const JAVA: Need = Need {
    what: "Java",
    find: || match Installation::find_java().map(|java| needs::check_runs(&java, "-version")) {
        // On macOS without Java, `/usr/bin/java` exists and fails.
        Ok(Lookup::Broken(error)) | Err(error) => needs::not_found(error, &["JAVA_HOME", tools::JAVA.env]),
        Ok(lookup) => lookup,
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
        Err(error) => needs::not_found(error, &["ZOOKEEPER_HOME"]),
    },
    packages: Packages::System {
        debian: &["libzookeeper-java", "libslf4j-java", "libsnappy-java", "libdropwizard-metrics-java"],
        brew: "zookeeper",
    },
    instead: "ZOOKEEPER_HOME to an installation of version 3.5.3 or later",
};

/// A standalone ZooKeeper server or an ensemble.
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

/// Required for container nodes, and for a create request that returns the new node's metadata.
const MIN_VERSION: Version = Version { major: 3, minor: 5, patch: 3 };

/// A real ZooKeeper server, either standalone or a member of a [`ZooKeeperCluster`].
///
/// The tick time is 100 ms, and the minimum session timeout is 200 ms. Dropping it kills the server and removes its
/// data. The same happens when this process is killed.
///
/// # Examples
///
/// ```
/// # fn main() -> anyhow::Result<()> {
/// let zookeeper = test_cluster::ZooKeeper::start()?;
/// assert_eq!(zookeeper.command("ruok")?, "imok");
/// assert_eq!(zookeeper.mode()?, "standalone");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ZooKeeper {
    server: ServerProcess,
    settings: Settings,
}

impl_server!(ZooKeeper);

impl ZooKeeper {
    /// Starts a standalone server.
    pub fn start() -> Result<ZooKeeper> {
        ZooKeeper::builder().start()
    }

    /// Returns a builder for configuring a server or an ensemble.
    pub fn builder() -> ZooKeeperBuilder {
        ZooKeeperBuilder::default()
    }

    /// Returns the port for a client. It stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.settings.port
    }

    /// Kills the server if it is running, restarts it with the same port and data, and waits until it is ready.
    pub fn restart(&self) -> Result<()> {
        self.server.start()?;
        self.wait_until_ready()
    }

    /// Like [`restart`](Self::restart), but first adds a line to the configuration file, which also applies to later
    /// restarts.
    pub fn restart_with(&self, name: &str, value: &str) -> Result<()> {
        let mut settings = self.settings.clone();
        settings.extra.push((name.to_owned(), value.to_owned()));
        settings.write(self.server.directory())?;
        self.restart()
    }

    /// Like [`restart`](Self::restart), but deletes the server's data first.
    pub fn restart_without_data(&self) -> Result<()> {
        self.kill()?;
        self.server.remove_data()?;
        self.settings.write(self.server.directory())?;
        self.restart()
    }

    /// Restarts the server so that the next sequential child of `path` gets the sequence number `next`. Only use this
    /// on a standalone server without active clients, because concurrent writes are lost.
    pub fn restart_numbered(&self, path: &str, next: i32) -> Result<()> {
        // The server writes a complete snapshot when it starts.
        self.restart()?;
        self.kill()?;
        snapshot::set_next_sequence(&self.server.directory().join(DATA).join("version-2"), path, next)?;
        self.restart()
    }

    /// Sends a four-letter command, such as `srvr`, `cons` or `wchs`, and returns the whole response.
    pub fn command(&self, command: &str) -> Result<String> {
        config::send_command(self.address(), command).map_err(|error| match self.pid() {
            Some(pid) if !is_running(pid) => {
                let log = log_tail(self.server.directory());
                error.context(format!("the server exited unexpectedly; the end of its log:\n{log}"))
            }
            _ => error,
        })
    }

    /// Returns how many packets the server has received.
    pub fn requests(&self) -> Result<u64> {
        let response = self.command("mntr")?;
        let received = response.lines().find_map(|line| line.strip_prefix("zk_packets_received"));
        let received =
            received.with_context(|| format!("no packet count in the response: {}", response.trim()))?;
        Ok(received.trim().parse::<f64>()? as u64)
    }

    /// Returns `leader`, `follower` or `standalone`.
    pub fn mode(&self) -> Result<String> {
        parse_mode(&self.command("srvr")?)
    }

    /// Returns the version of the server.
    pub fn version(&self) -> Result<Version> {
        version(self.address())
    }

    fn wait_until_ready(&self) -> Result<()> {
        let pid = self.pid().context("the server was killed while it was starting")?;
        let directory = self.server.directory();
        let port = self.port();
        wait_until_ready("ZooKeeper", port, pid, directory, |_| probe(&self.settings, directory))
    }
}

fn mode(address: SocketAddr) -> Result<String> {
    parse_mode(&config::send_command(address, "srvr")?)
}

fn parse_mode(response: &str) -> Result<String> {
    let mode = config::field(response, "Mode")
        .with_context(|| format!("unexpected response: {}", response.trim()))?;
    Ok(mode.to_owned())
}

fn version(address: SocketAddr) -> Result<Version> {
    let response = config::send_command(address, "srvr")?;
    let version = config::field(&response, "Zookeeper version").and_then(Version::find);
    version.with_context(|| format!("no version in the response: {}", response.trim()))
}

/// Succeeds if the server on the port stores its data in `directory` and is ready for clients.
fn probe(settings: &Settings, directory: &Path) -> Result<()> {
    let address = settings.address();
    let response = config::send_command(address, "conf")?;
    let data = config::field(&response, "dataDir")
        .with_context(|| format!("unexpected response: {}", response.trim()))?;
    ensure!(data.contains(&*directory.to_string_lossy()), "a server with its data in {data} is on the port");
    mode(address)?;
    let version = version(address)?;
    ensure!(version >= MIN_VERSION, "it is ZooKeeper {version}, but {MIN_VERSION} or newer is needed");
    Ok(())
}
