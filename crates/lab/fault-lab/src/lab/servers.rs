//! The servers of a lane, with clocks of their own where a cell sets them, and what an operator sees on them of locks.

use std::{any::Any, net::SocketAddr, ops::Deref, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_core::Key;
use lock_redis::Prefix;
use serde_json::Value;
use test_cluster::{
    Cluster, Etcd, EtcdCluster, Kind, Persistence, Postgres, Redis, ZooKeeper, ZooKeeperCluster, etcd,
    eventually, kube, minio, postgres, process::is_running, redis, tools::Version, zookeeper,
};

use crate::{backend::Backend, expected::Expected, shim::Shim};

use super::PATIENCE;

/// How servers are started; cells of one kind share them.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) enum Boot {
    /// They keep what they acknowledged.
    Durable,
    /// Like `Durable`, but etcd and ZooKeeper have only one server, which needs less CPU time.
    Single,
    /// Their clocks can be set, and run faster or slower.
    Shimmed,
    /// They keep what they acknowledged on a disk that can be made slow, and one can be cut off from the others.
    Isolable,
    /// The cell starts what it needs by itself.
    Own,
}

/// Servers on which locks are kept, as an operator sees them.
pub(crate) trait Ground: Cluster {
    /// What is left of locks with this prefix: their keys, and those who wait for them.
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>>;

    /// Counts the leases or sessions that the servers keep for clients.
    fn sessions(&self) -> Result<usize> {
        Ok(0)
    }
}

#[derive(Debug)]
pub(crate) struct Servers {
    kind: Kind,
    ground: Box<dyn Ground>,
    /// One per server, if it was started so.
    pub(crate) shims: Vec<Shim>,
}

impl Deref for Servers {
    type Target = dyn Ground;

    fn deref(&self) -> &dyn Ground {
        &*self.ground
    }
}

impl Servers {
    /// Starts what the locks of `backend` need.
    pub(crate) fn start(backend: Backend, boot: Boot) -> Result<Self> {
        let mut shims = Vec::new();
        let mut redis = |count: usize| -> Result<Vec<Redis>> {
            let server = |_| {
                let mut builder = Redis::builder().persistence(Persistence::AofAlways);
                if boot == Boot::Shimmed {
                    let shim = Shim::new()?;
                    builder = builder.environment(shim.environment());
                    shims.push(shim);
                }
                builder.start()
            };
            (0..count).map(server).collect()
        };
        let kind = match backend.soil() {
            Backend::Etcd => etcd::KIND,
            Backend::Zk => zookeeper::KIND,
            Backend::Postgres => postgres::KIND,
            // The lab's gateway doesn't support TLS.
            Backend::Kube => {
                Kind { url: |port| format!("kube:http://127.0.0.1:{port}/default"), ..kube::KIND }
            }
            Backend::S3 => minio::KIND,
            _ => redis::DURABLE,
        };
        let members: usize = if boot == Boot::Single { 1 } else { 3 };
        let ground: Box<dyn Ground> = match (backend.soil(), boot) {
            (
                Backend::Local | Backend::Kube | Backend::S3 | Backend::Sharded | Backend::Planted { .. },
                _,
            )
            | (_, Boot::Own) => Box::new(Vec::new()),
            (Backend::Setnx, _) => Box::new(redis(1)?),
            (Backend::Redlock, _) => Box::new(redis(5)?),
            (Backend::Etcd, Boot::Isolable) => Box::new(Etcd::builder().proxied_peers().start_cluster(3)?),
            (Backend::Etcd, _) => Box::new(EtcdCluster::start(members)?),
            (Backend::Zk, Boot::Isolable) => {
                Box::new(ZooKeeper::builder().proxied().config("forceSync", "yes").start_cluster(3)?)
            }
            (Backend::Zk, _) => Box::new(ZooKeeperCluster::start(members)?),
            (Backend::Postgres, _) => Box::new(Postgres::start()?),
        };
        Ok(Self { kind, ground, shims })
    }

    /// Returns them as what they are, if they are that.
    pub(crate) fn of<T: Any>(&self) -> Option<&T> {
        (&*self.ground as &dyn Any).downcast_ref()
    }

    pub(crate) fn redis(&self, index: usize) -> &Redis {
        &self.of::<Vec<Redis>>().expect("a cell for Redis runs on Redis")[index]
    }

    /// The URLs of servers, or of proxies before them, separated by commas.
    pub(crate) fn urls(&self, addresses: impl IntoIterator<Item = SocketAddr>) -> String {
        let urls = addresses.into_iter().map(|address| (self.kind.url)(address.port()));
        urls.collect::<Vec<_>>().join(",")
    }

    /// Returns what is expected of these servers, whose version may have been repaired.
    pub(crate) fn allow(&self, expected: Expected) -> Expected {
        let is_repaired = self.of::<EtcdCluster>().is_none_or(|cluster| {
            let Version { major, minor, patch } = cluster[0].version();
            (3, 5, 28) <= (major, minor, patch) || (major, minor) == (3, 4) && patch >= 42
        });
        match expected {
            Expected::UntilRepaired(..) if is_repaired => Expected::Holds,
            expected => expected,
        }
    }

    /// Deletes what holds `lock` on all Redis.
    pub(crate) fn delete(&self, prefix: &str, lock: &str) -> Result<()> {
        let name = redis_name(prefix, lock, self.count())?;
        let delete = |index| Ok(self.redis(index).command(&["DEL", &name])?.as_int().unwrap_or(0));
        let deleted: i64 = (0..self.count()).map(delete).sum::<Result<_>>()?;
        ensure!(deleted > 0, "no server has {name}");
        Ok(())
    }

    /// So many are more than half.
    pub(crate) fn majority(&self) -> usize {
        self.count() / 2 + 1
    }

    /// Brings all servers back that a cell left stopped, killed or cut off, and fails if they do not serve.
    pub(crate) fn mend(&self) -> Result<()> {
        self.shims.iter().try_for_each(|shim| shim.set(Duration::ZERO, false, 1.0))?;
        for (index, server) in self.servers().into_iter().enumerate() {
            if server.pid().is_some_and(is_running) {
                server.resume()?
            } else {
                server.restart()?
            }
            self.rejoin(index)?;
        }
        for address in self.addresses() {
            eventually("a server to serve", PATIENCE, || (self.kind.leads)(address.port()))?;
        }
        Ok(())
    }
}

/// The key that holds `lock` on each of `count` Redis: one on a majority has a mark of its own.
pub(crate) fn redis_name(prefix: &str, lock: &str, count: usize) -> Result<String> {
    let prefix = Prefix::new(prefix)?.marked(if count == 1 { "" } else { "redlock:" });
    Ok(prefix.names(&Key::new(lock)?).lock().to_owned())
}

impl Ground for Vec<Redis> {
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let mut left = Vec::new();
        for redis in self.iter().filter(|redis| redis.pid().is_some()) {
            // The locks and their queues; a locker's own channel stays as long as it does.
            for kind in [":", "#queue:"] {
                left.extend(redis.command(&["KEYS", &format!("{prefix}:{{*}}{kind}*")])?.texts());
            }
        }
        // The description of a named client stays for five minutes.
        left.retain(|key| !key.starts_with(&format!("{prefix}:{{process}}:")));
        Ok(left)
    }
}

impl Ground for EtcdCluster {
    /// All entries. A session's fence, in no queue, goes with the session.
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let mut keys = self[self.leader()?].keys(&format!("{prefix}/"))?;
        keys.retain(|key| !key.starts_with(&format!("{prefix}//")));
        Ok(keys)
    }

    fn sessions(&self) -> Result<usize> {
        /// The TTL of the lease on which an eviction is recorded, which is not a session.
        const THIRTY_DAYS: &str = "2592000";
        let leader: &Etcd = &self[self.leader()?];
        let list: Value = serde_json::from_str(&leader.call("/v3/lease/leases", "{}")?)?;
        let mut sessions: usize = 0;
        for lease in list["leases"].as_array().into_iter().flatten() {
            let details: Value =
                serde_json::from_str(&leader.call("/v3/lease/timetolive", &lease.to_string())?)?;
            sessions += usize::from(details["grantedTTL"] != THIRTY_DAYS);
        }
        Ok(sessions)
    }
}

impl Ground for ZooKeeperCluster {
    /// All entries, which are the ephemeral nodes. The server itself removes queues that are empty.
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let sessions = self.node(self.leader()?).command("dump")?;
        ensure!(sessions.contains("ephemeral nodes dump"), "the leader answers {sessions:?}");
        let below = format!("/{prefix}/");
        let nodes = sessions.lines().map(str::trim).filter(|line| line.starts_with(&below));
        Ok(nodes.map(str::to_owned).collect())
    }

    fn sessions(&self) -> Result<usize> {
        let told = self.node(self.leader()?).command("mntr")?;
        let count = told.lines().find_map(|line| line.strip_prefix("zk_global_sessions"));
        Ok(count.with_context(|| format!("the leader answers {told:?}"))?.trim().parse()?)
    }
}

impl Ground for Postgres {
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let held = format!(
            "SELECT name FROM lock_lease WHERE owner IS NOT NULL AND until > clock_timestamp() \
             AND starts_with(name, '{prefix}:')"
        );
        Ok(self.sql(&held)?.lines().map(str::to_owned).collect())
    }
}
