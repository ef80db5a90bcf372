//! Real etcd servers, standalone or in a cluster.

mod builder;
mod gateway;
mod grpc_proxy;
mod member;

use std::{net::SocketAddr, ops::Deref};

use anyhow::{Context, Result, ensure};

use crate::{
    Behaviour, Cluster, Direction, Kind, Proxy, Scaled, Server, eventually,
    needs::{self, Need, Packages},
    servers::Container,
    tools,
};

pub use builder::EtcdBuilder;
pub use grpc_proxy::GrpcProxy;
pub use member::Etcd;
use member::Settings;

/// How long a cluster may take to agree on a leader.
const ELECTION_TIMEOUT: Scaled = Scaled::from_secs(20);

/// The etcd server.
pub const NEED: Need = Need {
    what: "etcd",
    find: || needs::find_tool(&tools::ETCD),
    packages: Packages::System { debian: &["etcd-server"], brew: "etcd" },
    instead: "ETCD_BIN to the path of the etcd binary",
};

/// A standalone etcd server or a cluster.
pub const KIND: Kind = Kind {
    name: "etcd",
    about: "An etcd cluster with three nodes, or one",
    variable: "LOCK_TEST_ETCD",
    needs: &[&NEED],
    backends: &["lock-etcd", "lock-sharded"],
    nodes: 3,
    container: Some(Container { image: "etcd", profile: "etcd3" }),
    environment: &[],
    url: |port| format!("http://127.0.0.1:{port}"),
    start: |members| Ok(Box::new(EtcdCluster::start(members)?)),
    leads,
};

/// Another cluster, to which `lock-sharded` can migrate locks.
pub const SECOND: Kind = Kind {
    name: "second-etcd",
    about: "A separate single-node etcd cluster, for sharding",
    variable: "LOCK_TEST_SECOND_ETCD",
    backends: &["lock-sharded"],
    nodes: 1,
    container: Some(Container { image: "etcd", profile: "etcd1" }),
    ..KIND
};

fn leads(port: u16) -> Result<bool> {
    let status = Settings { port, plain_port: port, tls: false, password: None }.ready()?;
    Ok(status.leader == status.member)
}

/// An etcd cluster with short timeouts: an unresponsive leader is replaced within half a second.
///
/// It dereferences to the slice of its members. Dropping it kills them all and removes their data.
///
/// # Examples
///
/// ```
/// # fn main() -> anyhow::Result<()> {
/// let cluster = test_cluster::EtcdCluster::start(3)?;
/// let old = cluster.leader()?;
/// cluster[old].kill()?;
/// assert_ne!(cluster.leader()?, old);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct EtcdCluster {
    members: Vec<Etcd>,
    /// The members' names and peer URLs, in the format of `--initial-cluster`.
    peers: String,
    peer_proxies: Vec<Proxy>,
}

impl Cluster for EtcdCluster {
    fn servers(&self) -> Vec<&dyn Server> {
        self.members.iter().map(|member| member as _).collect()
    }

    fn empty(&self) -> Result<()> {
        self.restart_without_data()
    }

    fn requests(&self) -> Result<u64> {
        self.members.iter().map(Etcd::messages).sum()
    }

    fn leader(&self) -> Result<usize> {
        self.leader()
    }

    /// The member still receives messages from the others. See [`peer_proxy`](Self::peer_proxy).
    fn isolate(&self, server: usize) -> Result<()> {
        self.set_peer(server, Behaviour::Stall)
    }

    fn rejoin(&self, server: usize) -> Result<()> {
        self.peer_proxy(server).map_or(Ok(()), |_| self.set_peer(server, Behaviour::Pass))
    }
}

impl EtcdCluster {
    /// Starts `members` servers and waits until they agree on a leader.
    pub fn start(members: usize) -> Result<EtcdCluster> {
        Etcd::builder().start_cluster(members)
    }

    /// Adds a member as a learner, which doesn't vote and rejects most requests.
    pub fn add_learner(&self) -> Result<Etcd> {
        Etcd::builder().start_learner(self)
    }

    /// Returns the URLs for a client, separated by commas.
    pub fn urls(&self) -> String {
        self.members.iter().map(Etcd::url).collect::<Vec<_>>().join(",")
    }

    /// Returns the addresses for a client.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(Etcd::address).collect()
    }

    /// Returns the proxy through which the others reach member `index`, if the cluster was built with
    /// [`proxied_peers`](EtcdBuilder::proxied_peers).
    ///
    /// A member receives messages over the connections that it opens to its peers. If its proxy stalls, it therefore
    /// still receives their messages, but none of its own are delivered.
    pub fn peer_proxy(&self, index: usize) -> Option<&Proxy> {
        self.peer_proxies.get(index)
    }

    /// Returns the index of the leader that a majority agrees on; waits until there is one.
    pub fn leader(&self) -> Result<usize> {
        eventually("a leader", ELECTION_TIMEOUT.get(), || {
            let statuses: Vec<_> = self.members.iter().filter_map(|member| member.status().ok()).collect();
            // Followers may still report a leader that has died, so the leader must also report itself.
            let elected = statuses.iter().find(|status| {
                let supporters = statuses.iter().filter(|other| other.leader == status.member).count();
                status.leader == status.member && supporters * 2 > self.len()
            });
            let leader = elected.with_context(|| format!("the members report {statuses:?}"))?.member;
            let index = self.members.iter().position(|member| member.id() == Some(leader));
            index.with_context(|| format!("{leader:x} is not a member"))
        })
    }

    /// Returns the index of a member that is not the leader.
    pub fn follower(&self) -> Result<usize> {
        Ok((self.leader()? + 1) % self.len())
    }

    /// Makes member `index` the leader.
    pub fn move_leader(&self, index: usize) -> Result<()> {
        let member = self[index].id().context("the member has never been ready")?;
        eventually("the new leader", ELECTION_TIMEOUT.get(), || {
            let leader = self.leader()?;
            if leader != index {
                let target = format!(r#"{{"targetID": "{member}"}}"#);
                self[leader].call("/v3/maintenance/transfer-leadership", &target)?;
            }
            ensure!(self.leader()? == index, "another member is the leader");
            Ok(())
        })
    }

    /// Resumes all members, and waits until each of them can write.
    ///
    /// After a pause of five seconds, the members replace their connections to each other. A request that a follower
    /// forwards in that moment never gets a response.
    pub fn resume(&self) -> Result<()> {
        self.members.iter().try_for_each(Etcd::resume)?;
        eventually("the members to reconnect", ELECTION_TIMEOUT.get(), || {
            self.members.iter().try_for_each(Etcd::check_writable)
        })
    }

    /// Kills all members, deletes their data, and restarts them on the same ports.
    pub fn restart_without_data(&self) -> Result<()> {
        self.members.iter().try_for_each(Etcd::kill_and_remove_data)?;
        self.boot()?;
        self.members[0].settings.enable_password()
    }

    /// Kills all members, and restarts them with the same ports and data.
    pub fn restart(&self) -> Result<()> {
        self.members.iter().try_for_each(Etcd::kill)?;
        self.boot()
    }

    fn set_peer(&self, server: usize, behaviour: Behaviour) -> Result<()> {
        let proxy = self.peer_proxy(server).context("the cluster was built without proxied peers")?;
        proxy.set(Direction::ToServer, behaviour);
        proxy.set(Direction::ToClient, behaviour);
        Ok(())
    }

    /// Spawns all members before waiting for any, because a member only becomes ready once there is a quorum.
    fn boot(&self) -> Result<()> {
        self.members.iter().try_for_each(Etcd::spawn)?;
        self.members.iter().try_for_each(Etcd::wait_until_ready)
    }
}

impl Deref for EtcdCluster {
    type Target = [Etcd];

    fn deref(&self) -> &[Etcd] {
        &self.members
    }
}
