//! Starts the servers for a scenario, with fake clocks if required, and inspects the locks that they store.

use std::{
    any::{self, Any},
    net::SocketAddr,
    ops::Deref,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use lock_core::Key;
use lock_redis_common::Prefix;
use serde_json::Value;
use test_cluster::{
    Cluster, Etcd, EtcdCluster, Kind, Kube, Minio, Mysql, Persistence, Postgres, Redis, ZooKeeper,
    ZooKeeperCluster, etcd, eventually, kube, minio, mysql, postgres, process::is_running, redis,
    tools::Version, zookeeper,
};

use crate::{backend::Backend, clock_shim::ClockShim, expected::Expected};

use super::HANG_TIMEOUT;

/// How servers are started. Scenarios with the same setup can share their servers.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) enum ServerSetup {
    /// The servers persist every write that they acknowledge.
    Durable,
    /// Like `Durable`, but etcd and ZooKeeper have only one server, which needs less CPU time.
    Single,
    /// The servers' clocks can be stepped, sped up and slowed down.
    FakeClocks,
    /// The servers sync every write to a disk that can be slowed down, and each can be partitioned from the others.
    Isolable,
    /// New servers, on which the scenario [creates a restricted account](super::accounts). Clients log in with that.
    Restricted,
    /// The scenario starts its own servers.
    Custom,
}

/// A cluster whose stored locks can be inspected.
pub(crate) trait LockCluster: Cluster {
    /// Lists the locks and queue entries that remain under `prefix`.
    fn leftovers(&self, _prefix: &str) -> Result<Vec<String>> {
        bail!("the lab cannot list the locks on these servers")
    }

    /// Counts the clients' leases or sessions on the servers.
    fn sessions(&self) -> Result<usize> {
        Ok(0)
    }
}

#[derive(Debug)]
pub(crate) struct Servers {
    kind: Kind,
    cluster: Box<dyn LockCluster>,
    /// With [`ServerSetup::FakeClocks`], the clock of each server.
    pub(crate) shims: Vec<ClockShim>,
}

impl Deref for Servers {
    type Target = dyn LockCluster;

    fn deref(&self) -> &dyn LockCluster {
        &*self.cluster
    }
}

impl Servers {
    /// Starts the servers that `backend` needs.
    pub(crate) fn start(backend: Backend, server_setup: ServerSetup) -> Result<Self> {
        let mut shims = Vec::new();
        let mut redis = |count: usize| -> Result<Vec<Redis>> {
            let server = |_| {
                let mut builder = Redis::builder().persistence(Persistence::AofAlways);
                if server_setup == ServerSetup::FakeClocks {
                    let shim = ClockShim::new()?;
                    builder = builder.environment(shim.environment());
                    shims.push(shim);
                }
                builder.start()
            };
            (0..count).map(server).collect()
        };
        let kind = match backend.server_backend() {
            Backend::Etcd => etcd::KIND,
            Backend::Zk => zookeeper::KIND,
            Backend::Postgres => postgres::KIND,
            Backend::Mysql => mysql::KIND,
            // The lab's gateway doesn't support TLS.
            Backend::Kube => {
                Kind { url: |port| format!("kube:http://127.0.0.1:{port}/default"), ..kube::KIND }
            }
            Backend::S3 => minio::KIND,
            _ => redis::DURABLE,
        };
        let kind = if server_setup == ServerSetup::Restricted {
            Kind { url: restricted_url(backend), ..kind }
        } else {
            kind
        };
        let members: usize =
            if matches!(server_setup, ServerSetup::Single | ServerSetup::Restricted) { 1 } else { 3 };
        let cluster: Box<dyn LockCluster> = match (backend.server_backend(), server_setup) {
            (Backend::Kube, ServerSetup::Restricted) => Box::new(Kube::start()?),
            (Backend::S3, ServerSetup::Restricted) => Box::new(Minio::start()?),
            (
                Backend::Local | Backend::Kube | Backend::S3 | Backend::Sharded | Backend::Minimal { .. },
                _,
            )
            | (_, ServerSetup::Custom) => Box::new(Vec::new()),
            (Backend::Setnx, _) => Box::new(redis(1)?),
            (Backend::Redlock, _) => Box::new(redis(5)?),
            (Backend::Etcd, ServerSetup::Isolable) => {
                Box::new(Etcd::builder().proxied_peers().start_cluster(3)?)
            }
            (Backend::Etcd, ServerSetup::Restricted) => {
                Box::new(Etcd::builder().password("root").start_cluster(1)?)
            }
            (Backend::Etcd, _) => Box::new(EtcdCluster::start(members)?),
            (Backend::Zk, ServerSetup::Isolable) => {
                Box::new(ZooKeeper::builder().proxied().config("forceSync", "yes").start_cluster(3)?)
            }
            (Backend::Zk, _) => Box::new(ZooKeeperCluster::start(members)?),
            (Backend::Postgres, _) => Box::new(Postgres::durable()?),
            (Backend::Mysql, _) => Box::new(Mysql::start()?),
        };
        Ok(Self { kind, cluster, shims })
    }

    /// Returns the cluster if its concrete type is `T`.
    pub(crate) fn downcast<T: Any>(&self) -> Option<&T> {
        (&*self.cluster as &dyn Any).downcast_ref()
    }

    /// Like [`downcast`](Self::downcast), but fails if the cluster has another type.
    pub(crate) fn get<T: Any>(&self) -> Result<&T> {
        self.downcast().with_context(|| format!("this scenario requires a {}", any::type_name::<T>()))
    }

    pub(crate) fn redis(&self, index: usize) -> &Redis {
        &self.downcast::<Vec<Redis>>().expect("this scenario only runs on Redis")[index]
    }

    /// Returns the comma-separated URLs for the addresses of servers or their proxies.
    pub(crate) fn urls(&self, addresses: impl IntoIterator<Item = SocketAddr>) -> String {
        let urls = addresses.into_iter().map(|address| (self.kind.url)(address.port()));
        urls.collect::<Vec<_>>().join(",")
    }

    /// Removes a limitation from `expected` if the version of these servers has fixed it.
    pub(crate) fn adjust_for_version(&self, expected: Expected) -> Expected {
        let is_fixed = self.downcast::<EtcdCluster>().is_none_or(|cluster| {
            let Version { major, minor, patch } = cluster[0].version();
            (3, 5, 28) <= (major, minor, patch) || (major, minor) == (3, 4) && patch >= 42
        });
        match expected {
            Expected::UntilFixed(..) if is_fixed => Expected::Holds,
            expected => expected,
        }
    }

    /// Deletes the row of `lock` on MySQL, or its key on all Redis servers.
    pub(crate) fn delete(&self, prefix: &str, lock: &str) -> Result<()> {
        if let Some(server) = self.downcast::<Mysql>() {
            let delete = format!("DELETE FROM lock_lease WHERE name = '{prefix} {lock}'; SELECT ROW_COUNT()");
            ensure!(server.sql(&delete)? == "1", "the server has no row for {lock}");
            return Ok(());
        }
        let name = redis_name(prefix, lock, self.count())?;
        let delete = |index| Ok(self.redis(index).command(&["DEL", &name])?.as_int().unwrap_or(0));
        let deleted: i64 = (0..self.count()).map(delete).sum::<Result<_>>()?;
        ensure!(deleted > 0, "no server has {name}");
        Ok(())
    }

    /// Returns the size of a majority.
    pub(crate) fn majority(&self) -> usize {
        self.count() / 2 + 1
    }

    /// Restores all servers that a scenario left paused, killed or partitioned. Fails if they don't become ready.
    pub(crate) fn repair(&self) -> Result<()> {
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
            eventually("a server to be ready", HANG_TIMEOUT, || (self.kind.leads)(address.port()))?;
        }
        // The next scenario has its own prefix, so it needs no recovery pause for the restarts of this one.
        self.downcast::<Vec<Redis>>().into_iter().flatten().try_for_each(Redis::mark_as_new)
    }
}

/// Returns the function that creates the URL of a server for the restricted account.
fn restricted_url(backend: Backend) -> fn(u16) -> String {
    match backend {
        Backend::Postgres => |port| format!("postgres://app@127.0.0.1:{port}/postgres"),
        Backend::Mysql => |port| format!("mysql://app:secret@127.0.0.1:{port}/shop"),
        Backend::Etcd | Backend::Zk => |port| format!("clerk:secret@127.0.0.1:{port}"),
        Backend::Kube => |port| format!("kube:https://127.0.0.1:{port}/default"),
        Backend::S3 => |port| format!("s3://{}/locks?endpoint=http://127.0.0.1:{port}", minio::BUCKET),
        _ => |port| format!("redis://clerk:secret@127.0.0.1:{port}/"),
    }
}

/// Returns the Redis key of `lock` in a cluster of `count` servers. Redlock's keys have an additional marker.
pub(crate) fn redis_name(prefix: &str, lock: &str, count: usize) -> Result<String> {
    let prefix = Prefix::new(prefix)?.marked(if count == 1 { "" } else { "redlock:" });
    Ok(prefix.names(&Key::new(lock)?).lock().to_owned())
}

impl LockCluster for Vec<Redis> {
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let mut keys = Vec::new();
        for redis in self.iter().filter(|redis| redis.pid().is_some()) {
            // Only list locks and their queues. A locker's own channel exists for as long as the locker does.
            for kind in [":", "#queue:"] {
                keys.extend(redis.command(&["KEYS", &format!("{prefix}:{{*}}{kind}*")])?.texts());
            }
        }
        // The client info of a named client is retained for five minutes.
        keys.retain(|key| !key.starts_with(&format!("{prefix}:{{process}}:")));
        Ok(keys)
    }
}

impl LockCluster for EtcdCluster {
    /// Lists all queue entries. A session's fence key is in no queue, and is deleted with the session.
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

impl LockCluster for ZooKeeperCluster {
    /// Lists all queue entries, which are the ephemeral nodes. The server removes empty queues by itself.
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let sessions = self.node(self.leader()?).command("dump")?;
        ensure!(sessions.contains("ephemeral nodes dump"), "the leader responded with {sessions:?}");
        let path_prefix = format!("/{prefix}/");
        let nodes = sessions.lines().map(str::trim).filter(|line| line.starts_with(&path_prefix));
        Ok(nodes.map(str::to_owned).collect())
    }

    fn sessions(&self) -> Result<usize> {
        let stats = self.node(self.leader()?).command("mntr")?;
        let count = stats.lines().find_map(|line| line.strip_prefix("zk_global_sessions"));
        Ok(count.with_context(|| format!("the leader responded with {stats:?}"))?.trim().parse()?)
    }
}

impl LockCluster for Postgres {
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let query = format!(
            "SELECT name FROM lock_lease WHERE owner IS NOT NULL AND until > clock_timestamp() \
             AND starts_with(name, '{prefix}:')"
        );
        Ok(self.sql(&query)?.lines().map(str::to_owned).collect())
    }
}

impl LockCluster for Mysql {
    fn leftovers(&self, prefix: &str) -> Result<Vec<String>> {
        let query = format!(
            "SELECT name FROM lock_lease WHERE expires > UNIX_TIMESTAMP(NOW(6)) * 1000000 AND name LIKE '{prefix} %'"
        );
        Ok(self.sql(&query)?.lines().map(str::to_owned).collect())
    }
}

impl LockCluster for Kube {}

impl LockCluster for Minio {}
