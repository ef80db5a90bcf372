//! Parses the URLs for Sentinel and Redis Cluster, which list several hosts.

#[cfg(feature = "cluster")]
use std::{panic::RefUnwindSafe, sync::Arc};

use lock_core::{Error, Result};
use redis::Client;
#[cfg(feature = "cluster")]
use redis::{
    RedisResult,
    cluster::{ClusterClient, ClusterClientBuilder},
};

use crate::{
    config::{
        TargetKind, foreign,
        parameters::{Parameter, Parameters, decode, only},
        server::{with_address, with_login},
        syntax::{Parts, open},
    },
    error::{invalid_config, invalid_input},
};

#[derive(Clone, Copy)]
enum Topology {
    Sentinel,
    Cluster,
}

/// A scheme such as `rediss+sentinel` or `valkey-cluster`.
#[derive(Clone, Copy)]
pub(super) struct Scheme {
    topology: Topology,
    uses_tls: bool,
}

impl Scheme {
    pub(super) fn of(url: &str) -> Option<Self> {
        let scheme = url.split_once("://")?.0.to_ascii_lowercase();
        let (protocol, topology) = match scheme.split_once(['+', '-'])? {
            (protocol, "sentinel") => (protocol, Topology::Sentinel),
            (protocol, "cluster") => (protocol, Topology::Cluster),
            _ => return None,
        };
        let uses_tls = matches!(protocol, "rediss" | "valkeys");
        (uses_tls || matches!(protocol, "redis" | "valkey")).then_some(Self { topology, uses_tls })
    }

    fn invalid(self, problem: &str) -> Error {
        let form = match self.topology {
            Topology::Sentinel => "redis+sentinel://[user:password@]host[:port],host[:port]/name[/database]",
            Topology::Cluster => "redis+cluster://[user:password@]host[:port],host[:port]",
        };
        invalid_input(&format!("invalid Redis URL: {problem}; expected {form}"))
    }
}

pub(super) fn parse<'a>(url: &'a str, scheme: Scheme, parameters: &mut Parameters<'a>) -> Result<TargetKind> {
    let parts = Parts::of(url);
    parts.reject_at_sign_in_query()?;
    if url.split([',', ';', ' ']).skip(1).any(|next| next.contains("://")) {
        return Err(scheme.invalid("write the scheme only once"));
    }
    parameters.add(parts.query, &[]);
    let (hosts, path) = parts.location.split_once('/').unwrap_or((parts.location, ""));
    let hosts = parse_hosts(&format!("{hosts},{}", parameters.take_all(Parameter::Node)?.join(",")), scheme)?;
    let (insecure, fragment) =
        if parts.fragment == "insecure" { ("#insecure", "") } else { ("", parts.fragment) };
    let (name, database) = parse_path(path, fragment, scheme, parameters)?;
    let protocol = parameters.take(Parameter::Protocol)?.unwrap_or_else(|| "2".to_owned());
    let client = |uses_tls: bool, rest: &str| {
        let url = format!("{}://{rest}{insecure}", if uses_tls { "rediss" } else { "redis" });
        open(&url, |problem| scheme.invalid(problem))
    };
    let node = |host: &String| {
        client(scheme.uses_tls, &format!("{}@{host}/{database}?protocol={protocol}", parts.credentials))
    };
    foreign::check(parameters, &node(&hosts[0])?)?;
    match (scheme.topology, name) {
        (Topology::Cluster, None) => cluster(hosts.iter().map(node).collect::<Result<_>>()?),
        (Topology::Cluster, Some(_)) => Err(scheme.invalid("only a Sentinel URL has the name of a primary")),
        (Topology::Sentinel, None) => Err(scheme.invalid("the name of the primary is missing")),
        (Topology::Sentinel, Some(name)) => {
            let uses_tls = parameters.take_flag(Parameter::SentinelTls)?.unwrap_or(scheme.uses_tls);
            let username = parameters.take(Parameter::SentinelUsername)?;
            let password = parameters.take(Parameter::SentinelPassword)?;
            let sentinels = hosts.iter().map(|host| match (&username, &password) {
                (_, Some(password)) => with_login(&client(uses_tls, host)?, username.as_deref(), password),
                (Some(_), None) => Err(scheme.invalid("sentinel_username requires sentinel_password")),
                (None, None) => client(uses_tls, host),
            });
            let primary = with_address(&node(&hosts[0])?, name, 0).map_err(|error| invalid_config(&error))?;
            sentinel(sentinels.collect::<Result<_>>()?, primary)
        }
    }
}

/// Returns at least one `host:port`.
fn parse_hosts(list: &str, scheme: Scheme) -> Result<Vec<String>> {
    let port = match scheme.topology {
        Topology::Sentinel => 26379,
        Topology::Cluster => 6379,
    };
    let with_port = |host: &str| {
        let host = host.strip_suffix(':').unwrap_or(host);
        if host.contains(':') && !host.ends_with(']') { host.to_owned() } else { format!("{host}:{port}") }
    };
    let hosts = list.split(|c: char| c.is_whitespace() || matches!(c, ',' | ';'));
    let hosts: Vec<_> = hosts.filter(|host| !host.is_empty()).map(with_port).collect();
    if hosts.is_empty() || list.contains(['/', '?', '#', '@', '&', '=']) {
        return Err(scheme.invalid("a host is missing or malformed"));
    }
    Ok(hosts)
}

/// Returns the name of the primary and the database, wherever the URL has them.
fn parse_path(
    path: &str,
    fragment: &str,
    scheme: Scheme,
    parameters: &mut Parameters<'_>,
) -> Result<(Option<String>, u32)> {
    let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let (name, database) = match segments[..] {
        [] => ("", None),
        [database] if database.parse::<u32>().is_ok() => ("", Some(database)),
        [name] => (name, None),
        [name, database] => (name, Some(database)),
        _ => return Err(scheme.invalid("the path has too many parts")),
    };
    // Messages show the name, so it must not swallow a password.
    if name.contains('=') || fragment.contains('=') {
        return Err(scheme.invalid("parameters must follow a `?`, and come before any `#`"));
    }
    let names = [decode(name)?, decode(fragment)?].into_iter().filter(|name| !name.is_empty());
    let name = only(names.chain(parameters.take(Parameter::PrimaryName)?), "the name of the primary")?;
    let databases = database.map(str::to_owned).into_iter().chain(parameters.take(Parameter::Database)?);
    let database = only(databases, "the database")?.map_or(Ok(0), |database| database.parse());
    Ok((name, database.map_err(|_| scheme.invalid("the database must be a number"))?))
}

#[cfg(feature = "sentinel")]
pub(super) fn sentinel(sentinels: Vec<Client>, primary: Client) -> Result<TargetKind> {
    if sentinels.is_empty() {
        return Err(invalid_input("no Sentinel was specified; pass at least one URL"));
    }
    Ok(TargetKind::SentinelUrls { sentinels, primary: Box::new(primary) })
}

#[cfg(not(feature = "sentinel"))]
fn sentinel(_: Vec<Client>, _: Client) -> Result<TargetKind> {
    Err(invalid_input(
        "this program was built without Redis Sentinel; enable the `sentinel` feature of lock-setnx, \
         lock-any or lockctl",
    ))
}

#[cfg(feature = "cluster")]
pub(super) fn cluster(seeds: Vec<Client>) -> Result<TargetKind> {
    // Retry quickly, because the migration of a hash slot may finish in a moment.
    cluster_with(seeds, |builder| builder.min_retry_wait(100).max_retry_wait(400))
}

#[cfg(not(feature = "cluster"))]
fn cluster(_: Vec<Client>) -> Result<TargetKind> {
    Err(invalid_input(
        "this program was built without Redis Cluster; enable the `cluster` feature of lock-setnx, \
         lock-any or lockctl",
    ))
}

#[cfg(feature = "cluster")]
pub(crate) type BuildCluster = dyn Fn(&[Client]) -> RedisResult<ClusterClient> + RefUnwindSafe + Send + Sync;

#[cfg(feature = "cluster")]
pub(super) fn cluster_with(
    seeds: Vec<Client>,
    configure: impl Fn(ClusterClientBuilder) -> ClusterClientBuilder + RefUnwindSafe + Send + Sync + 'static,
) -> Result<TargetKind> {
    let build = move |nodes: &[Client]| {
        let nodes = nodes.iter().map(|node| node.get_connection_info().clone());
        let tcp = super::tcp_settings(&redis::io::tcp::TcpSettings::default());
        configure(ClusterClient::builder(nodes).tcp_settings(tcp)).build()
    };
    let client = Box::new(build(&seeds).map_err(|error| invalid_config(&error))?);
    Ok(TargetKind::Cluster { client, seeds, rebuild: Some(Arc::new(build)) })
}
