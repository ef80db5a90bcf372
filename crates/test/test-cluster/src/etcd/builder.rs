//! What can be chosen about etcd servers before they start.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};

use super::{
    EtcdCluster,
    member::{Etcd, Settings},
};
use crate::{
    Proxy, Scaled, ports,
    process::{self, DATA, Watched},
    tools::{self, ETCD, Executable, Version},
};

const OLDEST: Version = Version { major: 3, minor: 4, patch: 0 };

/// Quick to notice a dead leader, and still ten times longer than a busy machine delays a heartbeat.
const TIMERS: [(&str, Scaled); 2] =
    [("--heartbeat-interval", Scaled::from_millis(20)), ("--election-timeout", Scaled::from_millis(200))];

impl Etcd {
    /// Starts one server alone, with no password.
    pub fn start() -> Result<Etcd> {
        Etcd::builder().start()
    }

    /// Makes a builder, for everything that can be chosen before the start.
    pub fn builder() -> EtcdBuilder {
        EtcdBuilder::default()
    }
}

/// Chooses how etcd runs; see [`Etcd::builder`].
#[derive(Clone, Debug, Default)]
#[must_use = "nothing runs before `start`"]
pub struct EtcdBuilder {
    password: Option<String>,
    tls: Option<Tls>,
    proxied_peers: bool,
    default_config: bool,
    extra: Vec<OsString>,
    of_members: Vec<(usize, OsString)>,
}

#[derive(Clone, Debug)]
struct Tls {
    cert: PathBuf,
    key: PathBuf,
}

impl EtcdBuilder {
    /// Turns authentication on, with the user `root` and this password.
    pub fn password(mut self, password: impl Into<String>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Speaks TLS to clients, with a certificate and its key in PEM files. [`Etcd::call`] uses a second port without.
    pub fn tls(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.tls = Some(Tls { cert: cert.into(), key: key.into() });
        self
    }

    /// Puts a [`Proxy`] before the peer port of each member: see [`EtcdCluster::peer_proxy`].
    pub fn proxied_peers(mut self) -> Self {
        self.proxied_peers = true;
        self
    }

    /// Tells the server nothing but its ports and its folder, as most people do: without these flags, all servers that
    /// are alone take each other's cluster for their own. A cluster learns its members besides.
    pub fn default_config(mut self) -> Self {
        self.default_config = true;
        self
    }

    /// Adds a flag to the command line, such as `--quota-backend-bytes=16777216`.
    pub fn flag(mut self, flag: impl Into<OsString>) -> Self {
        self.extra.push(flag.into());
        self
    }

    /// Adds a flag to the command line of member `index` alone: a cluster that is being reconfigured one by one.
    pub fn member_flag(mut self, index: usize, flag: impl Into<OsString>) -> Self {
        self.of_members.push((index, flag.into()));
        self
    }

    /// Starts one server alone and waits until it serves.
    pub fn start(self) -> Result<Etcd> {
        let mut members = self.start_cluster(1)?.members;
        Ok(members.pop().expect("one was asked for"))
    }

    /// Starts a cluster and waits until its members agree on a leader.
    pub fn start_cluster(self, members: usize) -> Result<EtcdCluster> {
        let (executable, version) = executable()?;
        let cluster = ports::retry_if_taken(|| {
            let plans = self.plan(members)?;
            let peers = initial_cluster(&plans);
            let members = plans
                .iter()
                .map(|plan| {
                    let server = self.watched(&executable, plan, &peers)?;
                    Ok(Etcd::new(server, plan.settings.clone(), version))
                })
                .collect::<Result<_>>()?;
            let peer_proxies = plans.into_iter().filter_map(|plan| plan.peer_proxy).collect();
            let cluster = EtcdCluster { members, peers, peer_proxies };
            cluster.boot()?;
            cluster.leader()?;
            Ok(cluster)
        })?;
        cluster[0].settings.enable_password()?;
        Ok(cluster)
    }

    /// Starts a member that joins `cluster` as a learner, which takes no part in votes and refuses most requests.
    pub(super) fn start_learner(self, cluster: &EtcdCluster) -> Result<Etcd> {
        let (executable, version) = executable()?;
        let plan = Plan { name: "learner".to_owned(), ..self.plan(1)?.remove(0) };
        let learner = format!(r#"{{"peerURLs": ["{}"], "isLearner": true}}"#, plan.peer_url());
        cluster[0].call("/v3/cluster/member/add", &learner)?;
        let peers = format!("{},{}", cluster.peers, initial_cluster([&plan]));
        let server = self.flag("--initial-cluster-state=existing").watched(&executable, &plan, &peers)?;
        let learner = Etcd::new(server, plan.settings, version);
        learner.spawn()?;
        learner.wait_until_ready()?;
        Ok(learner)
    }

    /// Chooses the ports of all members, which each must know of the others.
    fn plan(&self, members: usize) -> Result<Vec<Plan>> {
        ensure!(members > 0, "a cluster has at least one member");
        let plan = |index| {
            let port = ports::free()?;
            let plain_port = if self.tls.is_some() { ports::free()? } else { port };
            let settings =
                Settings { port, plain_port, tls: self.tls.is_some(), password: self.password.clone() };
            let peer_port = ports::free()?;
            let peer_proxy =
                self.proxied_peers.then(|| Proxy::start(ports::loopback(peer_port))).transpose()?;
            Ok(Plan { index, name: format!("member{index}"), peer_port, peer_proxy, settings })
        };
        (0..members).map(plan).collect()
    }

    fn watched(&self, executable: &Executable, plan: &Plan, peers: &str) -> Result<Watched> {
        let directory = process::directory("etcd")?;
        let data = directory.path().join(DATA);
        fs::create_dir(&data)?;
        Watched::new(directory, &executable.command_line(&self.arguments(plan, peers, &data)))
    }

    fn arguments(&self, plan: &Plan, peers: &str, data: &Path) -> Vec<OsString> {
        let Plan { index, name, peer_port, settings, .. } = plan;
        let mut clients = settings.url();
        if settings.plain_port != settings.port {
            clients += &format!(",http://127.0.0.1:{}", settings.plain_port);
        }
        let mut arguments: Vec<OsString> = [
            format!("--listen-client-urls={clients}"),
            format!("--advertise-client-urls={clients}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
        ]
        .map(OsString::from)
        .into();
        let is_alone = !peers.contains(',');
        if !self.default_config || !is_alone {
            let of_cluster = [
                format!("--name={name}"),
                format!("--initial-advertise-peer-urls={}", plan.peer_url()),
                format!("--initial-cluster={peers}"),
            ];
            arguments.extend(of_cluster.map(OsString::from));
        }
        if !self.default_config {
            arguments.extend(TIMERS.map(|(flag, time)| format!("{flag}={}", time.get().as_millis()).into()));
        }
        let with_path = |flag: &str, path: &Path| {
            let mut flag = OsString::from(flag);
            flag.push(path);
            flag
        };
        arguments.push(with_path("--data-dir=", data));
        if let Some(Tls { cert, key }) = &self.tls {
            arguments.extend([with_path("--cert-file=", cert), with_path("--key-file=", key)]);
        }
        arguments.extend(self.extra.iter().cloned());
        let own = self.of_members.iter().filter(|(member, _)| member == index);
        arguments.extend(own.map(|(_, flag)| flag.clone()));
        arguments
    }
}

/// The name and the ports of one member.
struct Plan {
    index: usize,
    name: String,
    peer_port: u16,
    peer_proxy: Option<Proxy>,
    settings: Settings,
}

impl Plan {
    /// Returns where the other members reach it.
    fn peer_url(&self) -> String {
        let port = self.peer_proxy.as_ref().map_or(self.peer_port, Proxy::port);
        format!("http://127.0.0.1:{port}")
    }
}

/// Names all members to each, as the flag `--initial-cluster` wants it.
fn initial_cluster<'a>(plans: impl IntoIterator<Item = &'a Plan>) -> String {
    let named = plans.into_iter().map(|plan| format!("{}={}", plan.name, plan.peer_url()));
    named.collect::<Vec<_>>().join(",")
}

pub(super) fn executable() -> Result<(Executable, Version)> {
    tools::server(&ETCD, "etcd", OLDEST)
}
