//! The servers that a bench starts, and how it counts what they receive.

use std::{fmt, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use test_cluster::{
    Etcd, EtcdCluster, Persistence, Postgres, Redis, ZooKeeper, ZooKeeperCluster, eventually,
};

/// MiB for the objects of a ZooKeeper: 100,000 locks of one client take more than a test's server has.
const HEAP: u32 = 1024;

/// What a person chooses by name.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Backend {
    /// lock-local
    Local,
    /// lock-setnx, on a single Redis server
    Setnx,
    /// lock-redlock, on five Redis servers
    Redlock,
    /// lock-etcd, on a single node and on a three-node cluster
    Etcd,
    /// lock-zk, on a single node and on a three-node cluster
    Zk,
    /// lock-postgres, on a single server with synchronous commits
    Postgres,
}

/// A lock, and on how many servers it is measured.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Setup {
    pub(crate) backend: Backend,
    pub(crate) servers: usize,
}

impl Backend {
    /// Returns the setups on which it is measured.
    pub(crate) fn setups(self) -> impl Iterator<Item = Setup> {
        let sizes: &[usize] = match self {
            Self::Local => &[0],
            Self::Setnx | Self::Postgres => &[1],
            Self::Redlock => &[5],
            Self::Etcd | Self::Zk => &[1, 3],
        };
        sizes.iter().map(move |servers| Setup { backend: self, servers: *servers })
    }

    /// Returns the name of its crate, and says in a few words when no two holders believe at one instant that they
    /// hold one key.
    pub(crate) fn promise(self) -> (&'static str, &'static str) {
        match self {
            Self::Local => ("lock-local", "always, within one process"),
            Self::Setnx => ("lock-setnx", "unless there is a failover, eviction, clock jump or data loss"),
            Self::Redlock => ("lock-redlock", "as long as a majority has no data loss or clock jump"),
            Self::Etcd => ("lock-etcd", "even if a minority of the servers fails"),
            Self::Zk => ("lock-zk", "even if a minority of the servers fails"),
            Self::Postgres => (
                "lock-postgres",
                "always with lock_fence; otherwise unless there is a clock jump or data loss",
            ),
        }
    }

    pub(crate) fn package(self) -> &'static str {
        self.promise().0
    }
}

impl Setup {
    /// Returns how many requests our lock sends for a pair that nobody contends for.
    pub(crate) fn requests_of_a_pair(self) -> u64 {
        match self.backend {
            Backend::Local => 0,
            Backend::Setnx | Backend::Etcd | Backend::Postgres => 2,
            Backend::Redlock => 10,
            Backend::Zk => 3,
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.backend {
            Backend::Local => "in process",
            Backend::Setnx | Backend::Redlock => "Redis",
            Backend::Etcd => "etcd",
            Backend::Zk => "ZooKeeper",
            Backend::Postgres => "PostgreSQL",
        })?;
        if self.servers > 1 { write!(f, " ×{}", self.servers) } else { Ok(()) }
    }
}

/// Servers that run until this is dropped.
pub(crate) enum Servers {
    None,
    Redis(Vec<Redis>),
    Etcd(EtcdCluster),
    ZooKeeper(Box<ZooKeeper>),
    ZooKeepers(Box<ZooKeeperCluster>),
    Postgres(Postgres),
}

impl Servers {
    /// Starts those of `setup`. It blocks.
    pub(crate) fn start(setup: Setup) -> Result<Self> {
        // A vote counts only if its server does not forget it.
        let voter = || Redis::builder().persistence(Persistence::AofAlways).start();
        let started = match (setup.backend, setup.servers) {
            (Backend::Local, _) => Ok(Self::None),
            (Backend::Setnx, _) => Redis::start().map(|redis| Self::Redis(vec![redis])),
            (Backend::Redlock, count) => (0..count).map(|_| voter()).collect::<Result<_>>().map(Self::Redis),
            (Backend::Etcd, count) => EtcdCluster::start(count).map(Self::Etcd),
            (Backend::Zk, 1) => {
                let server = ZooKeeper::builder().heap(HEAP).keeps_containers().start();
                server.map(|server| Self::ZooKeeper(Box::new(server)))
            }
            (Backend::Zk, count) => {
                let cluster = ZooKeeper::builder().heap(HEAP).keeps_containers().start_cluster(count);
                cluster.map(|cluster| Self::ZooKeepers(Box::new(cluster)))
            }
            (Backend::Postgres, _) => Postgres::durable().map(Self::Postgres),
        };
        started.with_context(|| format!("cannot start the servers for {setup}"))
    }

    /// Returns where they are. The leader of a cluster comes first, and clients that use one server use it, lest the
    /// way over a follower be taken for a cost of the lock.
    pub(crate) fn urls(&self) -> Result<Vec<String>> {
        Ok(match self {
            Self::None => Vec::new(),
            Self::Redis(servers) => servers.iter().map(Redis::url).collect(),
            Self::Etcd(cluster) => led(cluster.iter().map(Etcd::url).collect(), cluster.leader()?),
            Self::ZooKeeper(server) => vec![server.address().to_string()],
            Self::ZooKeepers(cluster) => {
                let addresses = cluster.nodes().iter().map(|node| node.address().to_string());
                led(addresses.collect(), cluster.leader()?)
            }
            Self::Postgres(server) => vec![format!("postgres://postgres@{}", server.address())],
        })
    }

    /// Returns the name and the version of the software, if there is any.
    pub(crate) fn version(&self) -> Result<Option<(&'static str, String)>> {
        Ok(match self {
            Self::None => None,
            Self::Redis(servers) => Some(("Redis", servers[0].version().to_string())),
            Self::Etcd(cluster) => Some(("etcd", cluster[0].version().to_string())),
            Self::ZooKeeper(server) => Some(("ZooKeeper", server.version()?.to_string())),
            Self::ZooKeepers(cluster) => Some(("ZooKeeper", cluster.node(0).version()?.to_string())),
            Self::Postgres(server) => Some(("PostgreSQL", server.sql("SHOW server_version")?)),
        })
    }

    /// Returns how many requests they have received so far. A message within a stream is one, a command within a script
    /// of Redis is none; `sets` says whether a client sends SET by itself.
    pub(crate) fn requests(&self, sets: bool) -> Result<Option<u64>> {
        let sum = |counts: Result<Vec<u64>>| counts.map(|counts| Some(counts.iter().sum()));
        match self {
            Self::None | Self::Postgres(_) => Ok(None),
            Self::Redis(servers) => sum(servers
                .iter()
                .map(|server| commands(&server.command(&["INFO", "commandstats"])?.text(), sets))
                .collect()),
            Self::Etcd(cluster) => sum(cluster.iter().map(Etcd::messages).collect()),
            Self::ZooKeeper(server) => packets(server).map(Some),
            Self::ZooKeepers(cluster) => sum(cluster.nodes().iter().map(packets).collect()),
        }
    }

    /// Returns how many connections to PostgreSQL have carried a statement in the last `time`.
    pub(crate) fn connections(&self, time: Duration) -> Result<Option<u64>> {
        let Self::Postgres(server) = self else { return Ok(None) };
        let used = server.sql(&format!(
            "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' \
             AND pid <> pg_backend_pid() AND query_start > now() - interval '{} ms'",
            time.as_millis()
        ))?;
        Ok(Some(used.parse()?))
    }

    /// Gives PostgreSQL time to close the connections of the last turn, so that the next turn finds them free.
    pub(crate) fn await_disconnects(&self) {
        let Self::Postgres(server) = self else { return };
        // A connection that stays open is not the next subject's fault, so that subject still gets its turn.
        let _ = eventually("the clients to disconnect", Duration::from_secs(5), || {
            let open: String = server.sql(
                "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' \
                 AND pid <> pg_backend_pid()",
            )?;
            ensure!(open == "0", "{open} connections are open");
            Ok(())
        });
    }

    /// Returns for how many seconds their processors have worked so far, if they tell it.
    pub(crate) fn cpu(&self) -> Result<Option<f64>> {
        let Self::Redis(servers) = self else { return Ok(None) };
        let mut sum = 0.0;
        for server in servers {
            let told = server.command(&["INFO", "cpu"])?.text();
            for part in ["used_cpu_user:", "used_cpu_sys:"] {
                let seconds = told.lines().find_map(|line| line.strip_prefix(part));
                sum += seconds.context("Redis did not report its CPU time")?.trim().parse::<f64>()?;
            }
        }
        Ok(Some(sum))
    }
}

/// A server that answers nobody until this is dropped.
pub(crate) struct Frozen<'a>(&'a Redis);

impl Servers {
    /// Freezes the last of several Redis servers.
    pub(crate) fn freeze_one(&self) -> Result<Frozen<'_>> {
        let Self::Redis(servers) = self else { anyhow::bail!("only a Redis is ever frozen") };
        let last = servers.last().context("there is at least one")?;
        last.pause()?;
        Ok(Frozen(last))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        // It fails if the server has ended, and then there is nothing to do.
        let _ = self.0.resume();
    }
}

fn led(mut urls: Vec<String>, leader: usize) -> Vec<String> {
    urls.swap(0, leader);
    urls
}

/// Redis counts what scripts call like what clients send. The locks call nothing in their scripts that they also send,
/// but for SET.
fn commands(statistics: &str, sets: bool) -> Result<u64> {
    const SENT: [&str; 7] =
        ["eval", "evalsha", "fcall", "subscribe", "ssubscribe", "unsubscribe", "sunsubscribe"];
    let mut sum = 0;
    for line in statistics.lines() {
        let Some((name, rest)) = line.strip_prefix("cmdstat_").and_then(|line| line.split_once(":calls="))
        else {
            continue;
        };
        if SENT.contains(&name) || sets && name == "set" {
            let calls = rest.split(',').next().unwrap_or_default();
            sum += calls
                .parse::<u64>()
                .with_context(|| format!("cannot parse Redis command statistics: {line}"))?;
        }
    }
    Ok(sum)
}

fn packets(server: &ZooKeeper) -> Result<u64> {
    let answer = server.command("mntr")?;
    let received = answer.lines().find_map(|line| line.strip_prefix("zk_packets_received"));
    let received =
        received.with_context(|| format!("ZooKeeper did not report a packet count: {}", answer.trim()))?;
    Ok(received.trim().parse::<f64>()? as u64)
}

#[cfg(test)]
mod tests {
    use super::commands;

    #[test]
    fn what_scripts_call_is_no_request() {
        let statistics = "# Commandstats\r\ncmdstat_evalsha:calls=20,usec=1\r\ncmdstat_set:calls=12,usec=3\r\n\
                          cmdstat_get:calls=40,usec=3\r\n";
        assert_eq!(commands(statistics, false).unwrap(), 20);
        assert_eq!(commands(statistics, true).unwrap(), 32);
    }
}
