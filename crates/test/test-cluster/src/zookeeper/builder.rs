//! What can be chosen about ZooKeepers before they start.

use anyhow::Result;

use super::{
    Installation, ZooKeeper, ZooKeeperCluster,
    config::{Member, Settings},
};
use crate::{
    Proxy,
    ports::{self, loopback},
    process::{self, Watched},
};

/// Chooses how ZooKeeper runs; see [`ZooKeeper::builder`].
#[derive(Clone, Debug, Default)]
#[must_use = "nothing runs before `start`"]
pub struct ZooKeeperBuilder {
    proxied: bool,
    settings: Settings,
}

impl ZooKeeperBuilder {
    /// Leads the traffic from each member of an ensemble to each other one through a proxy, so that members can be
    /// [isolated](ZooKeeperCluster::isolate).
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Adds a line to the configuration file; `value` is written as it would stand there.
    pub fn config(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.extra.push((name.into(), value.into()));
        self
    }

    /// Lets each server have so many MiB for its objects; 64 if it is not said, enough for tests.
    pub fn heap(mut self, mib: u32) -> Self {
        self.settings.heap = Some(mib);
        self
    }

    /// Removes containers that are empty once a minute, as servers do by default; in tests they do so each second.
    pub fn keeps_containers(mut self) -> Self {
        self.settings.keeps_containers = true;
        self
    }

    /// Tells each server nothing but its port, its folder and who the others are, and what the sample says that comes
    /// with it, as most people do: sessions then last 4 s to 40 s. Its memory stays as [small](Self::heap) as it is
    /// here.
    pub fn default_config(mut self) -> Self {
        self.settings.default_config = true;
        self
    }

    /// Starts one server alone and waits until it serves.
    pub fn start(self) -> Result<ZooKeeper> {
        let mut nodes = self.start_cluster(1)?.nodes;
        Ok(nodes.pop().expect("one was asked for"))
    }

    /// Starts an ensemble and waits until all its members serve.
    pub fn start_cluster(self, size: usize) -> Result<ZooKeeperCluster> {
        let installation = Installation::find()?;
        ports::retry_if_taken(|| {
            // One alone has no others.
            let members = (0..size).filter(|_| size > 1).map(|_| Member::on_free_ports());
            let members = members.collect::<Result<Vec<_>>>()?;
            let (mut nodes, mut links) = (Vec::new(), Vec::new());
            for from in 0..size {
                let mut seen = members.clone();
                for to in (0..size).filter(|to| self.proxied && *to != from) {
                    // Only the port of a leader: the election protocol tells members each other's real ports anyway.
                    let proxy = Proxy::start(loopback(members[to].peer_port))?;
                    seen[to].peer_port = proxy.port();
                    links.push((from, to, proxy));
                }
                let settings =
                    Settings { port: ports::free()?, id: from + 1, members: seen, ..self.settings.clone() };
                let directory = process::directory("zookeeper")?;
                let config = settings.write(directory.path())?;
                let server = Watched::new(directory, &installation.command_line(&config, &settings))?;
                nodes.push(ZooKeeper { server, settings });
            }
            nodes.iter().try_for_each(|node| node.server.start().map(drop))?;
            nodes.iter().try_for_each(ZooKeeper::wait_until_it_serves)?;
            Ok(ZooKeeperCluster { nodes, links })
        })
    }
}
