//! The ensemble to lock on, and the login.

use std::fmt;

use lock_core::Result;

use crate::failure;

/// Names the ensemble to lock on, and says how to log in to it.
///
/// Consists of addresses separated by commas, and an optional chroot, such as `zk1:2181,zk2:2181,zk3:2181/shop`.
/// Blanks, line ends and quotes around the addresses are ignored, and so is `zk://`.
///
/// # Examples
///
/// ```
/// use lock_zk::Target;
///
/// let target = Target::new("zk1:2181,zk2:2181,zk3:2181/shop")?.with_digest("ann", "secret");
/// # Ok::<(), lock_zk::Error>(())
/// ```
#[derive(Clone)]
pub struct Target {
    /// All addresses in one text, for errors.
    pub(crate) addresses: String,
    /// Each address with the chroot.
    pub(crate) servers: Vec<String>,
    /// Empty if there is no chroot.
    pub(crate) chroot: String,
    pub(crate) auth: Vec<(String, Vec<u8>)>,
    pub(crate) acl: Option<String>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::Tls>,
}

impl Target {
    /// Makes a target from the addresses of the servers.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput): these are no addresses of servers, or they contain an `@`.
    /// Errors repeat the address, and would repeat a password in it.
    pub fn new(addresses: &str) -> Result<Self> {
        if addresses.contains('@') {
            return Err(failure::user_in_address());
        }
        let addresses = addresses.trim_matches(is_wrapping);
        let (servers, chroot) = parse(addresses).map_err(|reason| {
            let on_one_line = addresses.split_whitespace().collect::<Vec<_>>().join(" ");
            failure::bad_address(reason).with_server(&on_one_line)
        })?;
        Ok(Self {
            addresses: format!("{}{chroot}", servers.join(",")),
            servers: servers.iter().map(|server| format!("{server}{chroot}")).collect(),
            chroot,
            auth: Vec::new(),
            acl: None,
            #[cfg(feature = "tls")]
            tls: None,
        })
    }

    /// Returns the addresses of all servers with commas between them, and the chroot after the last.
    #[must_use]
    pub fn addresses(&self) -> &str {
        &self.addresses
    }

    /// Logs in as `user` by ZooKeeper's digest scheme. Then only the same user can use the nodes, unless
    /// [`with_acl`](Self::with_acl) says otherwise.
    #[must_use]
    pub fn with_digest(self, user: &str, password: &str) -> Self {
        self.with_auth("digest", format!("{user}:{password}"))
    }

    /// Logs in by `scheme`, which can be any scheme that the servers know. Otherwise as
    /// [`with_digest`](Self::with_digest).
    #[must_use]
    pub fn with_auth(mut self, scheme: &str, credentials: impl Into<Vec<u8>>) -> Self {
        self.auth.push((scheme.to_owned(), credentials.into()));
        self
    }

    /// Sets who may use the nodes, in the format of ZooKeeper's command line: `world:anyone:r,auth::cdrw`.
    ///
    /// A locker needs `c`, `d` and `r` for itself, and `w` to be told first if somebody
    /// [evicts](lock_core::Locker::evict) it. Without `w`, many tasks are also slower. By default the user who logged
    /// in may do everything; without a login, everybody may.
    #[must_use]
    pub fn with_acl(mut self, entries: impl Into<String>) -> Self {
        self.acl = Some(entries.into());
        self
    }

    pub(crate) fn speaks_tls(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        return false;
    }

    /// Speaks TLS with all servers, except those whose address begins with `tcp://`.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn with_tls(mut self, tls: crate::tls::Tls) -> Self {
        self.tls = Some(tls);
        self
    }
}

fn parse(addresses: &str) -> std::result::Result<(Vec<String>, String), &'static str> {
    let last = addresses.rfind(SEPARATORS).map_or(0, |separator| separator + 1);
    let host = last + addresses[last..].find("://").map_or(0, |scheme| scheme + 3);
    let chroot = addresses[host..].find('/').map_or(addresses.len(), |slash| host + slash);
    let (hosts, chroot) = addresses.split_at(chroot);
    let mut servers = Vec::new();
    for part in hosts.split(SEPARATORS) {
        let before = servers.len();
        for server in part.split_whitespace() {
            servers.push(parse_server(server.trim_matches(is_wrapping))?);
        }
        if servers.len() == before {
            return Err("a host is missing");
        }
    }
    Ok((servers, chroot.trim_end_matches(is_wrapping).to_owned()))
}

/// The characters that separate servers, besides blanks and line ends.
const SEPARATORS: [char; 2] = [',', ';'];

/// Returns whether `character` may surround an address that is copied out of a file.
fn is_wrapping(character: char) -> bool {
    character.is_whitespace() || matches!(character, '"' | '\'' | '\u{feff}')
}

/// Returns the address in the form that the client library reads.
fn parse_server(server: &str) -> std::result::Result<String, &'static str> {
    let (scheme, address) = match server.split_once("://") {
        None => (String::new(), server),
        Some((scheme, address)) => match &*scheme.to_ascii_lowercase() {
            "zk" | "zookeeper" => (String::new(), address),
            tcp @ ("tcp" | "tcp+tls") => (format!("{tcp}://"), address),
            _ => return Err("its scheme is none of ZooKeeper; leave it out"),
        },
    };
    let (host, port) = match address.strip_prefix('[').map(|rest| rest.split_once(']')) {
        Some(Some((host, ""))) => (host, ""),
        Some(Some((host, rest))) => (host, rest.strip_prefix(':').ok_or("no colon after a bracket")?),
        Some(None) => return Err("a bracket is not closed"),
        None => match address.split_once(':') {
            Some((_, port)) if port.contains(':') => {
                return Err("an IPv6 address must be in brackets, as in [::1]:2181");
            }
            Some(parts) => parts,
            None => (address, ""),
        },
    };
    if host.is_empty() {
        return Err("a host is missing");
    }
    if address.contains('/') {
        return Err("a chroot stands once, at the end, and is that of all servers");
    }
    match port.parse::<u16>() {
        Ok(1..) => {}
        _ if port.is_empty() => {}
        _ => return Err("a port must be a number from 1 to 65535"),
    }
    Ok(format!("{scheme}{address}"))
}

lock_core::target_from_text!(Target, Self::new);

/// Shows the schemes of the logins, and no credentials.
impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let schemes: Vec<_> = self.auth.iter().map(|(scheme, _)| scheme).collect();
        let mut shown = f.debug_struct("Target");
        shown.field("servers", &self.addresses).field("auth", &schemes).field("acl", &self.acl);
        shown.finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_keeps_secrets() {
        let shown = format!("{:?}", Target::new("zk").unwrap().with_digest("ann", "secret"));
        assert!(shown.contains("digest") && !shown.contains("secret"), "{shown}");
    }
}
