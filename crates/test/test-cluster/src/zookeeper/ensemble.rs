//! A ZooKeeper ensemble: finding its leader and partitioning its members.

use std::thread;

use anyhow::{Result, bail};

use super::ZooKeeper;
use crate::{Behaviour, Cluster, Direction, Proxy, Scaled, Server, eventually, process::is_stopped};

const ELECTION_TIMEOUT: Scaled = Scaled::from_secs(60);

/// An ensemble of real ZooKeeper servers on one machine.
///
/// # Examples
///
/// ```
/// # fn main() -> anyhow::Result<()> {
/// let ensemble = test_cluster::ZooKeeperCluster::start(3)?;
/// let leader = ensemble.leader()?;
/// ensemble.node(leader).kill()?;
/// assert_ne!(ensemble.leader()?, leader);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ZooKeeperCluster {
    pub(super) nodes: Vec<ZooKeeper>,
    /// The proxies between members, as `(from, to, proxy)`.
    pub(super) links: Vec<(usize, usize, Proxy)>,
}

impl Cluster for ZooKeeperCluster {
    fn servers(&self) -> Vec<&dyn Server> {
        self.nodes.iter().map(|node| node as _).collect()
    }

    fn empty(&self) -> Result<()> {
        self.nodes.iter().try_for_each(ZooKeeper::kill)?;
        // Restart concurrently, because a member only becomes ready once there is a quorum.
        thread::scope(|scope| {
            let restarts: Vec<_> =
                self.nodes.iter().map(|node| scope.spawn(|| node.restart_without_data())).collect();
            restarts.into_iter().try_for_each(|restart| restart.join().expect("no panic"))
        })
    }

    fn requests(&self) -> Result<u64> {
        self.nodes.iter().map(ZooKeeper::requests).sum()
    }

    fn leader(&self) -> Result<usize> {
        self.leader()
    }

    fn isolate(&self, server: usize) -> Result<()> {
        self.isolate(server);
        Ok(())
    }

    fn rejoin(&self, server: usize) -> Result<()> {
        self.rejoin(server);
        Ok(())
    }
}

impl ZooKeeperCluster {
    /// Starts an ensemble of `size` members.
    pub fn start(size: usize) -> Result<ZooKeeperCluster> {
        ZooKeeper::builder().start_cluster(size)
    }

    /// Returns the addresses of all members, separated by commas.
    pub fn connect_string(&self) -> String {
        self.nodes.iter().map(|node| node.address().to_string()).collect::<Vec<_>>().join(",")
    }

    /// Returns the members, ordered by ID.
    pub fn nodes(&self) -> &[ZooKeeper] {
        &self.nodes
    }

    /// Returns the member at the zero-based `index`.
    ///
    /// # Panics
    ///
    /// Panics if there is no such member.
    pub fn node(&self, index: usize) -> &ZooKeeper {
        &self.nodes[index]
    }

    /// Waits until there is a leader with a follower, and returns the leader's index. Killed and paused members are
    /// skipped. A standalone server counts as the leader.
    pub fn leader(&self) -> Result<usize> {
        if self.nodes.len() == 1 {
            return Ok(0);
        }
        let can_respond = |node: &ZooKeeper| node.pid().is_some_and(|pid| !is_stopped(pid));
        eventually("a leader with a follower", ELECTION_TIMEOUT.get(), || {
            let modes: Vec<_> =
                self.nodes.iter().map(|node| can_respond(node).then(|| node.mode())).collect();
            let find =
                |wanted| modes.iter().position(|mode| matches!(mode, Some(Ok(mode)) if mode == wanted));
            match (find("leader"), find("follower")) {
                (Some(leader), Some(_)) => Ok(leader),
                _ => bail!("{modes:?}"),
            }
        })
    }

    /// Partitions a follower of a [proxied](super::ZooKeeperBuilder::proxied) ensemble from its leader. Their
    /// connections stall without being closed. Clients can still reach the follower.
    ///
    /// Election traffic is not affected, because members exchange their real addresses for it. An isolated leader may
    /// therefore be re-elected, although it can't lead until it [rejoins](Self::rejoin).
    pub fn isolate(&self, index: usize) {
        self.set_links_of(index, Behaviour::Stall);
    }

    /// Ends the [isolation](Self::isolate) of a member.
    pub fn rejoin(&self, index: usize) {
        self.set_links_of(index, Behaviour::Pass);
    }

    fn set_links_of(&self, index: usize, behaviour: Behaviour) {
        for (_, _, proxy) in self.links.iter().filter(|(from, to, _)| *from == index || *to == index) {
            proxy.set(Direction::ToServer, behaviour);
            proxy.set(Direction::ToClient, behaviour);
        }
    }
}
