//! The list of servers in a connection string.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
    path::Path,
};

use lock_core::Result;
use tokio_postgres::{Config, config::Host};

use super::{errors::invalid, parameters::Parameters};

pub(super) const DEFAULT_PORT: u16 = 5432;

/// One server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(super) host: Host,
    /// The `hostaddr`, which replaces the DNS lookup of the host.
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
}

impl Endpoint {
    /// Returns the host name, the IP address, or the directory of the socket.
    pub(crate) fn name(&self) -> String {
        match &self.host {
            Host::Tcp(name) => name.clone(),
            #[cfg(unix)]
            Host::Unix(directory) => directory.display().to_string(),
        }
    }

    pub(crate) fn is_socket(&self) -> bool {
        self.address.is_none() && !matches!(self.host, Host::Tcp(_))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Tcp(name) if name.contains(':') => write!(f, "[{name}]:{}", self.port),
            _ => write!(f, "{}:{}", self.name(), self.port),
        }
    }
}

/// Returns where libpq looks for a server if no host is specified.
pub(super) fn default_host() -> &'static str {
    const DISTRO_SOCKET_DIR: &str = "/var/run/postgresql";
    match cfg!(unix) {
        true if Path::new(DISTRO_SOCKET_DIR).is_dir() => DISTRO_SOCKET_DIR,
        true => "/tmp",
        false => "localhost",
    }
}

/// Pairs up the hosts, addresses and ports of `config`. Returns `None` if there is no host or the numbers don't match.
pub(super) fn from_config(config: &Config) -> Option<Vec<Endpoint>> {
    let hosts = config.get_hosts();
    let addresses = config.get_hostaddrs();
    let ports = config.get_ports();
    let count = hosts.len().max(addresses.len());
    let fits = |length: usize| length == 0 || length == count;
    if count == 0 || !fits(hosts.len()) || !fits(addresses.len()) || !(ports.len() == 1 || fits(ports.len()))
    {
        return None;
    }
    let endpoint = |index: usize| {
        let address: Option<IpAddr> = addresses.get(index).copied();
        let name: Option<Host> = hosts.get(index).filter(|host| **host != Host::Tcp(String::new())).cloned();
        let host: Host = name.or_else(|| Some(Host::Tcp(address?.to_string())))?;
        Some(Endpoint {
            host,
            address,
            port: ports.get(index).or(ports.first()).copied().unwrap_or(DEFAULT_PORT),
        })
    };
    Some((0..count).filter_map(endpoint).collect::<Vec<Endpoint>>()).filter(|endpoints| !endpoints.is_empty())
}

/// Reads `host`, `hostaddr` and `port`.
///
/// If one of them is repeated, tokio-postgres joins the lists, while libpq uses the last one. The lists are joined
/// whenever that is valid, so that an existing connection string keeps leading to the same server.
pub(super) fn from_parameters(parameters: &Parameters, warnings: &mut Vec<String>) -> Result<Vec<Endpoint>> {
    if let Some(endpoints) = from_config(&lists(parameters, usize::MAX)?) {
        if parameters.all("host").iter().filter(|list| !list.is_empty()).count() > 1 {
            warnings.push(
                "the connection string specifies `host` more than once; all hosts are tried in order, whereas psql \
                 would use only the last"
                    .to_owned(),
            );
        }
        return Ok(endpoints);
    }
    from_config(&lists(parameters, 1)?).ok_or_else(|| {
        invalid("the numbers of hosts, `hostaddr` values and ports don't match; specify one port, or one per host")
    })
}

/// Collects the hosts, addresses and ports from the last `max_lists` occurrences of each parameter.
fn lists(parameters: &Parameters, max_lists: usize) -> Result<Config> {
    let entries = |name: &str| -> Vec<&str> {
        let mut lists: Vec<&str> = parameters.all(name);
        lists.retain(|list| name == "port" || !list.is_empty());
        lists[lists.len().saturating_sub(max_lists)..]
            .iter()
            .flat_map(|list| list.split(','))
            .map(str::trim)
            .collect()
    };
    let mut config = Config::new();
    for host in entries("host") {
        if !is_host(host) {
            return Err(
                parameters.invalid("host", "a host name, an IP address or an absolute socket directory")
            );
        }
        config.host(host);
    }
    for address in entries("hostaddr") {
        config.hostaddr(address.parse().map_err(|_| parameters.invalid("hostaddr", "an IP address"))?);
    }
    for port in entries("port") {
        let port: Option<u16> = if port.is_empty() { Some(DEFAULT_PORT) } else { port.parse().ok() };
        config.port(port.ok_or_else(|| parameters.invalid("port", "a number from 1 to 65535"))?);
    }
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        config.host(default_host());
    }
    Ok(config)
}

/// Messages quote the host, so anything that could be misplaced credentials is rejected.
fn is_host(text: &str) -> bool {
    let is_name = |name: &str| name.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
    let (address, zone) = text.split_once('%').unwrap_or((text, ""));
    text.starts_with('/') || is_name(text) || address.parse::<Ipv6Addr>().is_ok() && is_name(zone)
}
