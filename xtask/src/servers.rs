//! Provides servers for examples and tests: local processes, containers, or the user's own.

use std::{any::Any, env, ffi::OsString};

use anyhow::{Context, Result};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use duct::Expression;
use test_cluster::{
    Cluster, KINDS, Kind, docker::Containers, needs::Need, redis, servers::ambient_variables,
};

use crate::{docker, runner::Job};

/// Where the servers of a command come from.
#[derive(clap::Args)]
pub(crate) struct Source {
    /// Run the servers in containers instead of on this machine. Requires Docker or a compatible engine
    #[arg(long)]
    docker: bool,
}

/// The servers for a command to use. Those that xtask started are stopped when this is dropped.
#[derive(Default)]
pub(crate) struct ProvidedServers {
    /// The environment variables that give a program the servers' URLs, and specify whether it may kill them.
    pub(crate) variables: Vec<(&'static str, String)>,
    /// Whether the user's own cluster or bucket is included, in which case programs need the user's credentials.
    keeps_environment: bool,
    _servers: Vec<Box<dyn Any>>,
}

impl Source {
    /// Returns those of `servers` whose software must be on this machine, because they neither run in containers nor
    /// are given by a variable.
    pub(crate) fn local(&self, servers: &[&'static Kind]) -> Vec<&'static Kind> {
        let is_local = |server: &&Kind| !self.is_in_container(server) && urls_from_env(server).is_none();
        servers.iter().copied().filter(is_local).collect()
    }

    /// Returns the software that this machine must have for `servers`.
    pub(crate) fn needs(&self, servers: &[&'static Kind]) -> Vec<&'static Need> {
        self.local(servers).iter().flat_map(|server| server.needs).copied().collect()
    }

    fn is_in_container(&self, server: &Kind) -> bool {
        self.docker && server.container.is_some()
    }

    /// Returns whether tests of `backend` start their own servers.
    pub(crate) fn starts_all_of(&self, backend: &str) -> bool {
        let mut used = KINDS.iter().filter(|server| server.backends.contains(&backend));
        !self.docker && used.all(|server| urls_from_env(server).is_none())
    }

    /// Fails early if the servers cannot be provided, to avoid a pointless build.
    pub(crate) fn check(&self) -> Result<()> {
        if self.docker { docker::engine().map(drop) } else { Ok(()) }
    }

    /// Starts `servers`, except for those whose URLs are set in the environment.
    pub(crate) fn provide(&self, servers: &[&'static Kind]) -> Result<ProvidedServers> {
        let mut provided: ProvidedServers = self.start_containers(servers)?;
        for server in servers.iter().filter(|server| !self.is_in_container(server)) {
            let urls: String = if let Some(urls) = urls_from_env(server) {
                println!("{server}: using the server from ${}", server.variable);
                provided.keeps_environment |= server.is_optional();
                urls
            } else {
                let running: Box<dyn Cluster> =
                    (server.start)(server.nodes).with_context(|| format!("cannot start {server}"))?;
                let ports = running.addresses().into_iter().map(|address| address.port());
                let urls: String = running.url().unwrap_or_else(|| server.urls(ports));
                provided._servers.push(Box::new(running));
                provided.variables.extend((**server == redis::DURABLE).then(may_kill));
                let environment = server.environment.iter();
                provided.variables.extend(environment.map(|(name, value)| (*name, (*value).to_owned())));
                urls
            };
            provided.variables.push((server.variable, urls));
        }
        Ok(provided)
    }

    /// Starts only the `servers` that run in containers. This is for tests, which start local servers themselves.
    pub(crate) fn start_containers(&self, servers: &[&'static Kind]) -> Result<ProvidedServers> {
        let in_containers = servers.iter().filter(|_| self.docker);
        let (servers, profiles): (Vec<&Kind>, Vec<&str>) =
            in_containers.filter_map(|server| Some((*server, server.container?.profile))).unzip();
        if servers.is_empty() {
            return Ok(ProvidedServers::default());
        }
        docker::images(&docker::engine()?)?;
        println!("Starting containers");
        let containers = Containers::start(&profiles)?;
        let urls =
            |(server, profile): (&Kind, &str)| (server.variable, server.urls(containers.ports(profile)));
        let variables = servers.into_iter().zip(profiles).map(urls).chain([may_kill()]).collect();
        Ok(ProvidedServers { variables, keeps_environment: false, _servers: vec![Box::new(containers)] })
    }
}

impl ProvidedServers {
    /// Passes the servers' URLs to `command` in its environment.
    pub(crate) fn configure(&self, command: Expression) -> Expression {
        let command: Expression =
            self.variables.iter().fold(command, |command, (variable, urls)| command.env(variable, urls));
        // In duct, the variables that were set first take precedence.
        self.removed_variables().fold(command, |command, name| command.env_remove(name))
    }

    /// Passes the servers' URLs to `job` in its environment.
    pub(crate) fn configure_job(&self, job: &mut Job) {
        job.variables.extend(self.variables.iter().map(|(name, value)| (*name, value.into())));
        job.removed_variables.extend(self.removed_variables());
    }

    fn removed_variables(&self) -> impl Iterator<Item = OsString> {
        ambient_variables().filter(|_| !self.keeps_environment)
    }
}

/// Returns the variable that allows a program to shut down the Redlock servers.
fn may_kill() -> (&'static str, String) {
    ("LOCK_TEST_MAY_KILL", "1".to_owned())
}

/// Returns the URLs of the user's own servers, if they are set in the environment.
fn urls_from_env(server: &Kind) -> Option<String> {
    env::var(server.variable).ok().filter(|urls| !urls.is_empty())
}

/// Parses the name of a server on the command line.
pub(crate) fn parser() -> impl TypedValueParser<Value = &'static Kind> {
    let names = KINDS.iter().map(|kind| PossibleValue::new(kind.name).help(kind.about));
    let find_kind =
        |name: String| *KINDS.iter().find(|kind| kind.name == name).expect("clap has checked the name");
    PossibleValuesParser::new(names).map(find_kind)
}
