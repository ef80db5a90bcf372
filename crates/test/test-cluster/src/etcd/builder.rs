//! Configures and starts etcd servers.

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
    process::{self, DATA, ServerProcess},
    tools::{self, ETCD, Executable, Version},
};

const MIN_VERSION: Version = Version { major: 3, minor: 4, patch: 0 };

/// Short enough to detect a dead leader quickly, but still ten times longer than a busy machine delays a heartbeat.
const TIMERS: [(&str, Scaled); 2] =
    [("--heartbeat-interval", Scaled::from_millis(20)), ("--election-timeout", Scaled::from_millis(200))];

impl Etcd {
    /// Starts a standalone server without a password.
    pub fn start() -> Result<Etcd> {
        Etcd::builder().start()
    }

    /// Returns a builder for configuring a server or a cluster.
    pub fn builder() -> EtcdBuilder {
        EtcdBuilder::default()
    }
}

/// Configures etcd servers. Created by [`Etcd::builder`].
#[derive(Clone, Debug, Default)]
#[must_use = "nothing runs before `start`"]
pub struct EtcdBuilder {
    password: Option<String>,
    tls: Option<Tls>,
    proxied_peers: bool,
    default_config: bool,
    flags: Vec<OsString>,
    member_flags: Vec<(usize, OsString)>,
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

    /// Serves clients over TLS, with a certificate and its key in PEM files. [`Etcd::call`] uses a second, plaintext
    /// port.
    pub fn tls(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.tls = Some(Tls { cert: cert.into(), key: key.into() });
        self
    }

    /// Puts a [`Proxy`] in front of each member's peer port. See [`EtcdCluster::peer_proxy`].
    pub fn proxied_peers(mut self) -> Self {
        self.proxied_peers = true;
        self
    }

    /// Configures only the ports, the data directory and, for a cluster, the members, as most deployments do. With
    /// these defaults, all standalone servers have the same cluster ID.
    pub fn default_config(mut self) -> Self {
        self.default_config = true;
        self
    }

    /// Adds a flag to the command line, such as `--quota-backend-bytes=16777216`.
    pub fn flag(mut self, flag: impl Into<OsString>) -> Self {
        self.flags.push(flag.into());
        self
    }

    /// Adds a flag for member `index` only, to simulate a rolling configuration change.
    pub fn member_flag(mut self, index: usize, flag: impl Into<OsString>) -> Self {
        self.member_flags.push((index, flag.into()));
        self
    }

    /// Starts a standalone server and waits until it is ready.
    pub fn start(self) -> Result<Etcd> {
        let mut members = self.start_cluster(1)?.members;
        Ok(members.pop().expect("the cluster has one member"))
    }

    /// Starts a cluster and waits until its members agree on a leader.
    pub fn start_cluster(self, members: usize) -> Result<EtcdCluster> {
        let (executable, version) = executable()?;
        let cluster = ports::retry_on_conflict(|| {
            let plans = self.plan(members)?;
            let peers = initial_cluster(&plans);
            let members = plans
                .iter()
                .map(|plan| {
                    let server = self.prepare_process(&executable, plan, &peers)?;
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

    /// Starts a member that joins `cluster` as a learner, which doesn't vote and rejects most requests.
    pub(super) fn start_learner(self, cluster: &EtcdCluster) -> Result<Etcd> {
        let (executable, version) = executable()?;
        let plan = Plan { name: "learner".to_owned(), ..self.plan(1)?.remove(0) };
        let learner = format!(r#"{{"peerURLs": ["{}"], "isLearner": true}}"#, plan.peer_url());
        cluster[0].call("/v3/cluster/member/add", &learner)?;
        let peers = format!("{},{}", cluster.peers, initial_cluster([&plan]));
        let server =
            self.flag("--initial-cluster-state=existing").prepare_process(&executable, &plan, &peers)?;
        let learner = Etcd::new(server, plan.settings, version);
        learner.spawn()?;
        learner.wait_until_ready()?;
        Ok(learner)
    }

    /// Chooses the ports of all members up front, because each member must know its peers' ports.
    fn plan(&self, members: usize) -> Result<Vec<Plan>> {
        ensure!(members > 0, "a cluster must have at least one member");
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

    fn prepare_process(&self, executable: &Executable, plan: &Plan, peers: &str) -> Result<ServerProcess> {
        let directory = process::directory("etcd")?;
        let data = directory.path().join(DATA);
        fs::create_dir(&data)?;
        ServerProcess::new(directory, &executable.command_line(&self.arguments(plan, peers, &data)))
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
        let is_standalone = !peers.contains(',');
        if !self.default_config || !is_standalone {
            let cluster_flags = [
                format!("--name={name}"),
                format!("--initial-advertise-peer-urls={}", plan.peer_url()),
                format!("--initial-cluster={peers}"),
            ];
            arguments.extend(cluster_flags.map(OsString::from));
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
        arguments.extend(self.flags.iter().cloned());
        let own_flags = self.member_flags.iter().filter(|(member, _)| member == index);
        arguments.extend(own_flags.map(|(_, flag)| flag.clone()));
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
    /// Returns the URL at which the other members reach this one.
    fn peer_url(&self) -> String {
        let port = self.peer_proxy.as_ref().map_or(self.peer_port, Proxy::port);
        format!("http://127.0.0.1:{port}")
    }
}

/// Formats the member list for `--initial-cluster`.
fn initial_cluster<'a>(plans: impl IntoIterator<Item = &'a Plan>) -> String {
    let entries = plans.into_iter().map(|plan| format!("{}={}", plan.name, plan.peer_url()));
    entries.collect::<Vec<_>>().join(",")
}

pub(super) fn executable() -> Result<(Executable, Version)> {
    tools::server(&ETCD, "etcd", MIN_VERSION)
}
