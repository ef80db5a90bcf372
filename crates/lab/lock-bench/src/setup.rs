//! Starts the servers for a benchmark, and reads their request counts and resource use.

use std::{fmt, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use test_cluster::{
    Etcd, EtcdCluster, Mysql, Persistence, Postgres, Redis, RedisBuilder, ZooKeeper, ZooKeeperCluster,
    eventually, proxy::Proxy,
};

/// Long enough that no lease expires when heavy load delays a client.
pub(crate) const TTL: Duration = Duration::from_secs(30);

/// ZooKeeper's heap size. 100,000 locks need more than a test server has by default.
const ZK_HEAP_MIB: u32 = 1024;

/// A backend, as the user selects it with `--backend`.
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
    /// lock-mysql, on a single MariaDB server with synchronous commits
    Mysql,
}

/// A backend, and the number of servers on which it is measured.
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
            Self::Setnx | Self::Postgres | Self::Mysql => &[1],
            Self::Redlock => &[5],
            Self::Etcd | Self::Zk => &[1, 3],
        };
        sizes.iter().map(move |servers| Setup { backend: self, servers: *servers })
    }

    /// Returns the backend's crate name, and a summary of when it guarantees mutual exclusion.
    pub(crate) fn guarantee(self) -> (&'static str, &'static str) {
        match self {
            Self::Local => ("lock-local", "always, within one process"),
            Self::Setnx => ("lock-setnx", "unless there is a clock jump, or the URL leads to two primaries"),
            Self::Redlock => ("lock-redlock", "as long as a majority has no clock jump"),
            Self::Etcd => ("lock-etcd", "even if a minority of the servers fails"),
            Self::Zk => ("lock-zk", "even if a minority of the servers fails"),
            Self::Mysql => ("lock-mysql", "unless there is a clock jump or data loss"),
            Self::Postgres => (
                "lock-postgres",
                "always with lock_fence; otherwise unless there is a clock jump or data loss",
            ),
        }
    }

    pub(crate) fn package(self) -> &'static str {
        self.guarantee().0
    }
}

impl Setup {
    /// The [`RedisDeployments`].
    pub(crate) const FAILOVER: Self = Self { backend: Backend::Setnx, servers: 3 };

    /// Returns the number of requests that our lock sends for one uncontended cycle.
    pub(crate) fn requests_per_cycle(self) -> u64 {
        match self.backend {
            Backend::Local => 0,
            Backend::Setnx | Backend::Etcd | Backend::Postgres | Backend::Mysql => 2,
            Backend::Redlock => 10,
            Backend::Zk => 3,
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::FAILOVER {
            return f.write_str("Redis deployments");
        }
        f.write_str(match self.backend {
            Backend::Local => "in process",
            Backend::Setnx | Backend::Redlock => "Redis",
            Backend::Etcd => "etcd",
            Backend::Zk => "ZooKeeper",
            Backend::Postgres => "PostgreSQL",
            Backend::Mysql => "MySQL",
        })?;
        if self.servers > 1 { write!(f, " ×{}", self.servers) } else { Ok(()) }
    }
}

/// The URLs of the `failover` case. All servers but the primary and its two replicas have the recommended settings.
pub(crate) struct RedisDeployments {
    pub(crate) primary: String,
    pub(crate) single: String,
    pub(crate) redlock: Vec<String>,
    pub(crate) cluster: String,
}

impl RedisDeployments {
    fn start() -> Result<Vec<Redis>> {
        let mut servers = Redis::builder().start_with_replicas(2)?;
        servers.push(durable_redis().start()?);
        servers.extend((0..5).map(|_| durable_redis().start()).collect::<Result<Vec<_>>>()?);
        servers.extend(durable_redis().start_cluster()?);
        Ok(servers)
    }

    /// Groups `urls`, which are in the order of [`start`](Self::start).
    pub(crate) fn new(urls: &[String]) -> Self {
        let [primary, _, _, single, redlock @ .., cluster, _, _] = urls else {
            unreachable!("each server has a URL")
        };
        Self {
            primary: primary.clone(),
            single: single.clone(),
            redlock: redlock.to_vec(),
            cluster: cluster.replace("redis:", "redis+cluster:"),
        }
    }
}

/// Returns a builder with the recommended settings.
fn durable_redis() -> RedisBuilder {
    Redis::builder().persistence(Persistence::AofAlways)
}

/// Servers that run until this is dropped.
pub(crate) enum Servers {
    None,
    Redis(Vec<Redis>),
    Etcd(EtcdCluster),
    ZooKeeper(Box<ZooKeeper>),
    ZooKeepers(Box<ZooKeeperCluster>),
    Postgres(Postgres),
    Mysql(Mysql),
}

impl Servers {
    /// Starts the servers of `setup`, and blocks until they are ready.
    pub(crate) fn start(setup: Setup) -> Result<Self> {
        // Unlike the tests' configuration, the default one syncs writes to disk. The `recovery` case needs a tick that
        // is a quarter as long, and the other limits keep their default durations.
        let zookeeper = (ZooKeeper::builder().heap(ZK_HEAP_MIB).default_config())
            .config("maxClientCnxns", "0")
            .config("tickTime", "500")
            .config("initLimit", "40")
            .config("syncLimit", "20")
            .config("maxSessionTimeout", "40000");
        let started = match (setup.backend, setup.servers) {
            (Backend::Local, _) => Ok(Self::None),
            _ if setup == Setup::FAILOVER => RedisDeployments::start().map(Self::Redis),
            (Backend::Setnx, _) => Redis::start().map(|redis| Self::Redis(vec![redis])),
            (Backend::Redlock, count) => {
                (0..count).map(|_| durable_redis().start()).collect::<Result<_>>().map(Self::Redis)
            }
            (Backend::Etcd, count) => Etcd::builder().default_config().start_cluster(count).map(Self::Etcd),
            (Backend::Zk, 1) => zookeeper.start().map(|server| Self::ZooKeeper(Box::new(server))),
            (Backend::Zk, count) => {
                zookeeper.start_cluster(count).map(|cluster| Self::ZooKeepers(Box::new(cluster)))
            }
            (Backend::Postgres, _) => Postgres::durable().map(Self::Postgres),
            (Backend::Mysql, _) => Mysql::start().map(Self::Mysql),
        };
        started.with_context(|| format!("cannot start the servers for {setup}"))
    }

    /// Returns the servers' URLs. A cluster's leader comes first, and clients that need only one server use it, so that
    /// the extra hop through a follower isn't counted as a cost of the lock.
    pub(crate) fn urls(&self) -> Result<Vec<String>> {
        Ok(match self {
            Self::None => Vec::new(),
            Self::Redis(servers) => servers.iter().map(Redis::url).collect(),
            Self::Etcd(cluster) => leader_first(cluster.iter().map(Etcd::url).collect(), cluster.leader()?),
            Self::ZooKeeper(server) => vec![server.address().to_string()],
            Self::ZooKeepers(cluster) => {
                let addresses = cluster.nodes().iter().map(|node| node.address().to_string());
                leader_first(addresses.collect(), cluster.leader()?)
            }
            Self::Postgres(server) => vec![format!("postgres://postgres@{}", server.address())],
            Self::Mysql(server) => vec![server.url()],
        })
    }

    /// Returns the product name and version of the servers, if there are any.
    pub(crate) fn version(&self) -> Result<Option<(&'static str, String)>> {
        Ok(match self {
            Self::None => None,
            Self::Redis(servers) => Some(("Redis", servers[0].version().to_string())),
            Self::Etcd(cluster) => Some(("etcd", cluster[0].version().to_string())),
            Self::ZooKeeper(server) => Some(("ZooKeeper", server.version()?.to_string())),
            Self::ZooKeepers(cluster) => Some(("ZooKeeper", cluster.node(0).version()?.to_string())),
            Self::Postgres(server) => Some(("PostgreSQL", server.sql("SHOW server_version")?)),
            Self::Mysql(server) => Some(("MySQL", server.sql("SELECT SUBSTRING_INDEX(VERSION(), '-', 2)")?)),
        })
    }

    /// Returns how many requests the servers have received so far. Each message in a stream counts, but a command that
    /// a Redis script calls doesn't. Set `count_sets` if the client sends SET directly.
    pub(crate) fn requests(&self, count_sets: bool) -> Result<Option<u64>> {
        let sum = |counts: Result<Vec<u64>>| counts.map(|counts| Some(counts.iter().sum()));
        match self {
            Self::None | Self::Postgres(_) | Self::Mysql(_) => Ok(None),
            Self::Redis(servers) => sum(servers
                .iter()
                .map(|server| {
                    count_redis_requests(&server.command(&["INFO", "commandstats"])?.text(), count_sets)
                })
                .collect()),
            Self::Etcd(cluster) => sum(cluster.iter().map(Etcd::messages).collect()),
            Self::ZooKeeper(server) => count_zk_packets(server).map(Some),
            Self::ZooKeepers(cluster) => sum(cluster.nodes().iter().map(count_zk_packets).collect()),
        }
    }

    /// Returns how many connections to PostgreSQL have run a statement within the last `window`, or are open on MySQL.
    pub(crate) fn connections(&self, window: Duration) -> Result<Option<u64>> {
        if let Self::Mysql(server) = self {
            return Ok(Some(server.status("Threads_connected")? - 1));
        }
        let Self::Postgres(server) = self else { return Ok(None) };
        let used = server.sql(&format!(
            "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' \
             AND pid <> pg_backend_pid() AND query_start > now() - interval '{} ms'",
            window.as_millis()
        ))?;
        Ok(Some(used.parse()?))
    }

    /// Gives PostgreSQL time to close the connections of the last run, so that they are available to the next.
    pub(crate) fn await_disconnects(&self) {
        let Self::Postgres(server) = self else { return };
        // A connection that stays open is not the next subject's fault, so that subject still runs.
        let _ = eventually("the clients to disconnect", Duration::from_secs(5), || {
            let open = server.sql(
                "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' \
                 AND pid <> pg_backend_pid()",
            )?;
            ensure!(open == "0", "{open} connections are open");
            Ok(())
        });
    }

    /// Returns the servers' total CPU time so far in seconds, if they report it.
    pub(crate) fn cpu(&self) -> Result<Option<f64>> {
        let Self::Redis(servers) = self else { return Ok(None) };
        let mut sum = 0.0;
        for server in servers {
            let info = server.command(&["INFO", "cpu"])?.text();
            for field in ["used_cpu_user:", "used_cpu_sys:"] {
                let seconds = info.lines().find_map(|line| line.strip_prefix(field));
                sum += seconds.context("Redis did not report its CPU time")?.trim().parse::<f64>()?;
            }
        }
        Ok(Some(sum))
    }
}

/// Keeps a server paused until this is dropped.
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
        // This fails if the server has exited, in which case there is nothing to resume.
        let _ = self.0.resume();
    }
}

/// Starts a proxy in front of each server, and returns the URLs that lead through them.
pub(crate) fn start_proxies(urls: &[String]) -> Result<(Vec<Proxy>, Vec<String>)> {
    let start = |url: &String| {
        let parse = |part| Some((part, str::parse(part).ok()?));
        let (address, target) =
            url.split(['/', '@']).find_map(parse).with_context(|| format!("{url} has no address"))?;
        let proxy = Proxy::start(target)?;
        let url = url.replace(address, &proxy.address().to_string());
        Ok((proxy, url))
    };
    urls.iter().map(start).collect()
}

fn leader_first(mut urls: Vec<String>, leader: usize) -> Vec<String> {
    urls.swap(0, leader);
    urls
}

/// Sums the client requests in `INFO commandstats`, which also includes the commands that scripts call. The two can be
/// distinguished by name, because SET is the only command that is used in both ways.
fn count_redis_requests(statistics: &str, count_sets: bool) -> Result<u64> {
    const CLIENT_COMMANDS: [&str; 8] =
        ["eval", "evalsha", "fcall", "wait", "subscribe", "ssubscribe", "unsubscribe", "sunsubscribe"];
    let mut sum = 0;
    for line in statistics.lines() {
        let Some((name, rest)) = line.strip_prefix("cmdstat_").and_then(|line| line.split_once(":calls="))
        else {
            continue;
        };
        if CLIENT_COMMANDS.contains(&name) || count_sets && name == "set" {
            let calls = rest.split(',').next().unwrap_or_default();
            sum += calls
                .parse::<u64>()
                .with_context(|| format!("cannot parse Redis command statistics: {line}"))?;
        }
    }
    Ok(sum)
}

fn count_zk_packets(server: &ZooKeeper) -> Result<u64> {
    let response = server.command("mntr")?;
    let received = response.lines().find_map(|line| line.strip_prefix("zk_packets_received"));
    let received =
        received.with_context(|| format!("ZooKeeper did not report a packet count: {}", response.trim()))?;
    Ok(received.trim().parse::<f64>()? as u64)
}

#[cfg(test)]
mod tests {
    use super::count_redis_requests;

    #[test]
    fn commands_called_by_scripts_are_not_counted_as_requests() {
        let statistics = "# Commandstats\r\ncmdstat_evalsha:calls=20,usec=1\r\ncmdstat_set:calls=12,usec=3\r\n\
                          cmdstat_get:calls=40,usec=3\r\n";
        assert_eq!(count_redis_requests(statistics, false).unwrap(), 20);
        assert_eq!(count_redis_requests(statistics, true).unwrap(), 32);
    }
}
