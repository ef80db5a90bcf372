//! Configures and starts ZooKeeper servers.

use anyhow::Result;

use super::{
    Installation, ZooKeeper, ZooKeeperCluster,
    config::{Member, Settings},
};
use crate::{
    Proxy,
    ports::{self, loopback},
    process::{self, ServerProcess},
};

/// Configures ZooKeeper servers. Created by [`ZooKeeper::builder`].
#[derive(Clone, Debug, Default)]
#[must_use = "nothing runs before `start`"]
pub struct ZooKeeperBuilder {
    proxied: bool,
    settings: Settings,
}

impl ZooKeeperBuilder {
    /// Routes the traffic between each pair of members through a proxy, so that members can be
    /// [isolated](ZooKeeperCluster::isolate).
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Adds a line to the configuration file. `value` is written verbatim.
    pub fn config(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.extra.push((name.into(), value.into()));
        self
    }

    /// Sets each server's maximum heap size in MiB. The default is 64, which is enough for tests.
    pub fn heap(mut self, mib: u32) -> Self {
        self.settings.heap = Some(mib);
        self
    }

    /// Removes empty container nodes once a minute, which is ZooKeeper's default, instead of once a second.
    pub fn keeps_containers(mut self) -> Self {
        self.settings.keeps_containers = true;
        self
    }

    /// Uses ZooKeeper's sample configuration plus the port, data directory and members, as most deployments do. Session
    /// timeouts then range from 4 to 40 seconds. The [heap size](Self::heap) is not affected.
    pub fn default_config(mut self) -> Self {
        self.settings.default_config = true;
        self
    }

    /// Starts a standalone server and waits until it is ready.
    pub fn start(self) -> Result<ZooKeeper> {
        let mut nodes = self.start_cluster(1)?.nodes;
        Ok(nodes.pop().expect("the cluster has one member"))
    }

    /// Starts an ensemble and waits until all members are ready.
    pub fn start_cluster(self, size: usize) -> Result<ZooKeeperCluster> {
        let installation = Installation::find()?;
        ports::retry_on_conflict(|| {
            // A standalone server has no member list.
            let members = (0..size).filter(|_| size > 1).map(|_| Member::on_free_ports());
            let members = members.collect::<Result<Vec<_>>>()?;
            let mut nodes = Vec::new();
            let mut links = Vec::new();
            for from in 0..size {
                let mut peers = members.clone();
                for to in (0..size).filter(|to| self.proxied && *to != from) {
                    // Only the port that a leader listens on is proxied. Members learn each other's real election ports
                    // from the election protocol anyway.
                    let proxy = Proxy::start(loopback(members[to].peer_port))?;
                    peers[to].peer_port = proxy.port();
                    links.push((from, to, proxy));
                }
                let settings =
                    Settings { port: ports::free()?, id: from + 1, members: peers, ..self.settings.clone() };
                let directory = process::directory("zookeeper")?;
                let config = settings.write(directory.path())?;
                let server = ServerProcess::new(directory, &installation.command_line(&config, &settings))?;
                nodes.push(ZooKeeper { server, settings });
            }
            nodes.iter().try_for_each(|node| node.server.start().map(drop))?;
            nodes.iter().try_for_each(ZooKeeper::wait_until_ready)?;
            Ok(ZooKeeperCluster { nodes, links })
        })
    }
}
