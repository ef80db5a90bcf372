//! The servers of one cluster, of any kind on which slots can be.

#![allow(dead_code, reason = "the suite and the tests of moves need a part each")]

use std::any::Any;

use anyhow::Result;
use test_cluster::{Cluster, Etcd, Persistence, Redis, Server, ZooKeeperCluster};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Etcd,
    Zk,
    Redis,
    Redlock,
}

impl Kind {
    /// What a map says of a cluster with these servers.
    pub(crate) fn address(self, urls: &str) -> String {
        let scheme = match self {
            Self::Etcd => "etcd:",
            Self::Zk => "zk://",
            Self::Redis => "",
            Self::Redlock => "redlock:",
        };
        format!("{scheme}{urls}")
    }
}

pub(crate) struct Servers(Kind, Box<dyn Cluster>);

impl Servers {
    pub(crate) fn start(kind: Kind) -> Result<Self> {
        let redis = |count, appendfsync| {
            let redis =
                || Redis::builder().persistence(Persistence::Aof).config("appendfsync", appendfsync).start();
            anyhow::Ok(Box::new((0..count).map(|_| redis()).collect::<Result<Vec<_>>>()?))
        };
        Ok(Self(
            kind,
            match kind {
                // As people start it: all such servers take each other's cluster for their own.
                Kind::Etcd => Box::new(Etcd::builder().default_config().start_cluster(1)?),
                Kind::Zk => Box::new(ZooKeeperCluster::start(1)?),
                Kind::Redis => redis(1, "always")?,
                // What was written survives a kill, and no test waits for three disks.
                Kind::Redlock => redis(3, "no")?,
            },
        ))
    }

    /// The address of each server, as it stands in that of the cluster.
    pub(crate) fn urls(&self) -> Vec<String> {
        let scheme = match self.0 {
            Kind::Etcd => "http://",
            Kind::Zk => "",
            Kind::Redis | Kind::Redlock => "redis://",
        };
        self.1.addresses().iter().map(|address| format!("{scheme}{address}")).collect()
    }

    /// The servers of a cluster that is made of Redis.
    pub(crate) fn redis(&self) -> &[Redis] {
        let cluster: &dyn Any = &*self.1;
        cluster.downcast_ref::<Vec<Redis>>().expect("these servers are Redis")
    }

    fn each(&self, act: fn(&dyn Server) -> Result<()>) -> Result<()> {
        self.1.servers().into_iter().try_for_each(act)
    }

    pub(crate) fn pause(&self) -> Result<()> {
        self.each(|server| server.pause())
    }

    pub(crate) fn resume(&self) -> Result<()> {
        self.each(|server| server.resume())
    }

    pub(crate) fn kill(&self) -> Result<()> {
        self.each(|server| server.kill())
    }

    pub(crate) fn restart(&self) -> Result<()> {
        self.kill()?;
        self.each(|server| server.restart())
    }

    /// Restarts them with nothing.
    pub(crate) fn wipe(&self) -> Result<()> {
        self.kill()?;
        self.1.empty()
    }
}
