//! The test servers of one cluster, for each backend that supports sharding.

#![allow(dead_code, reason = "the conformance and migration tests each use only a part of this module")]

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
    /// Returns the URL that a shard map lists for a cluster with these servers.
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
                // Use the default configuration as users do, although it gives every cluster the same cluster ID.
                Kind::Etcd => Box::new(Etcd::builder().default_config().start_cluster(1)?),
                Kind::Zk => Box::new(ZooKeeperCluster::start(1)?),
                Kind::Redis => redis(1, "always")?,
                // Without fsync, data still survives a killed process, and tests don't wait for three disk writes.
                Kind::Redlock => redis(3, "no")?,
            },
        ))
    }

    /// Returns each server's address in the form that the cluster's URL uses.
    pub(crate) fn urls(&self) -> Vec<String> {
        let scheme = match self.0 {
            Kind::Etcd => "http://",
            Kind::Zk => "",
            Kind::Redis | Kind::Redlock => "redis://",
        };
        self.1.addresses().iter().map(|address| format!("{scheme}{address}")).collect()
    }

    /// Returns the servers of a Redis or Redlock cluster.
    pub(crate) fn redis(&self) -> &[Redis] {
        let cluster: &dyn Any = &*self.1;
        cluster.downcast_ref::<Vec<Redis>>().expect("these servers are Redis")
    }

    fn for_each_server(&self, action: fn(&dyn Server) -> Result<()>) -> Result<()> {
        self.1.servers().into_iter().try_for_each(action)
    }

    pub(crate) fn pause(&self) -> Result<()> {
        self.for_each_server(|server| server.pause())
    }

    pub(crate) fn resume(&self) -> Result<()> {
        self.for_each_server(|server| server.resume())
    }

    pub(crate) fn kill(&self) -> Result<()> {
        self.for_each_server(|server| server.kill())
    }

    pub(crate) fn restart(&self) -> Result<()> {
        self.kill()?;
        self.for_each_server(|server| server.restart())
    }

    /// Restarts the servers without their data.
    pub(crate) fn wipe(&self) -> Result<()> {
        self.kill()?;
        self.1.empty()
    }
}
