//! The connection string, credentials and other settings of an ensemble.

pub(crate) mod acl;
pub(crate) mod query;
#[cfg(feature = "tls")]
pub(crate) mod tls;

use std::fmt;

use lock_core::{__private::is_wrapping, CredentialProvider, Error, ErrorKind, Result};

/// The servers of a ZooKeeper ensemble, and the settings for connecting to them.
///
/// The connection string lists the servers, separated by commas and followed by an optional chroot, as in
/// `zk1:2181,zk2:2181,zk3:2181/shop`. Whitespace and quotes around the servers are ignored, and so is a leading
/// `zk://`. The string can end with [parameters](crate#parameters), as in `zk1:2281/shop//?ca=/etc/zk/ca.pem`.
///
/// After a chroot or a host name, the parameters start with `//?`. The slashes are needed because a node's name can
/// contain `?`. If your chroot is really called `/shop?ca=FILE`, add `//?` after it. Percent-encode `%`, `&`, `?`, `#`
/// and `@` in values. An unknown parameter is an error.
///
/// An encrypted connection installs a crypto provider for the process if you haven't. TLS is tested with a TLS proxy in
/// front of a server.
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
    /// The normalized connection string without its parameters, for error messages.
    pub(crate) addresses: String,
    /// Each address with the chroot.
    pub(crate) servers: Vec<String>,
    /// Empty if there is no chroot.
    pub(crate) chroot: String,
    pub(crate) auth: Vec<(String, Vec<u8>)>,
    pub(crate) provider: Option<CredentialProvider>,
    pub(crate) acl: Option<String>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::config::tls::Tls>,
}

impl Target {
    /// Creates a target from a connection string.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if the string is malformed, has an unknown parameter, or contains
    /// `@`. Credentials are not accepted in the string, because connection errors quote it.
    pub fn new(addresses: &str) -> Result<Self> {
        if addresses.contains('@') {
            return Err(credentials_in_address());
        }
        let text = addresses.trim_matches(is_wrapping);
        let (addresses, parameters) = query::split(text);
        if addresses == text && query::hides_parameter(addresses) {
            return Err(invalid_address(query::MISPLACED));
        }
        // The error doesn't quote the text, because any part of a malformed one can be a password.
        let (servers, chroot) = parse(addresses).map_err(|reason| {
            invalid_address(if query::is_misplaced(addresses) { query::MISPLACED } else { reason })
        })?;
        let target = Self {
            addresses: format!("{}{chroot}", servers.join(",")),
            servers: servers.iter().map(|server| format!("{server}{chroot}")).collect(),
            chroot,
            auth: Vec::new(),
            provider: None,
            acl: None,
            #[cfg(feature = "tls")]
            tls: None,
        };
        query::apply(parameters, target)
    }

    /// Returns all servers, separated by commas and followed by the chroot.
    #[must_use]
    pub fn addresses(&self) -> &str {
        &self.addresses
    }

    /// Returns the parameters that follow [`addresses`](Self::addresses) in a connection string. The result is empty,
    /// or starts with `?` or `//?`. It leaves out certificates that are not in files, and an ACL with password hashes.
    #[must_use]
    pub fn query(&self) -> String {
        query::format(self)
    }

    /// Authenticates as `user` with ZooKeeper's digest scheme. Only the same user can then access the lock nodes,
    /// unless you change that with [`with_acl`](Self::with_acl).
    #[must_use]
    pub fn with_digest(self, user: &str, password: &str) -> Self {
        self.with_auth("digest", format!("{user}:{password}"))
    }

    /// Like [`with_digest`](Self::with_digest), but for any authentication scheme that the servers support.
    #[must_use]
    pub fn with_auth(mut self, scheme: &str, credentials: impl Into<Vec<u8>>) -> Self {
        self.auth.push((scheme.to_owned(), credentials.into()));
        self
    }

    /// Gets the digest password for each new connection from `provider`, which replaces any other digest password.
    /// Unless the credential has a username, specify one with [`with_digest`](Self::with_digest) and an empty password.
    ///
    /// ZooKeeper treats a new password as a different identity, which can't access the existing nodes. A running
    /// locker keeps its access, but one that starts later doesn't. See
    /// [Changing a password](crate#changing-a-password).
    ///
    /// A running locker also keeps its locks, and logs a warning when it gets a new password.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_zk::{Credential, CredentialProvider, Target};
    ///
    /// let provider = CredentialProvider::new(|| async {
    ///     let password = std::fs::read_to_string("/run/secrets/locks")?;
    ///     std::io::Result::Ok(Credential::new(password.trim_end()).with_username("ann"))
    /// });
    /// let target = Target::new("zk1:2181")?.with_credential_provider(provider);
    /// # Ok::<(), lock_zk::Error>(())
    /// ```
    #[must_use]
    pub fn with_credential_provider(self, provider: CredentialProvider) -> Self {
        Self { provider: Some(provider), ..self }
    }

    pub(crate) fn has_credentials(&self) -> bool {
        !self.auth.is_empty() || self.provider.is_some()
    }

    /// Sets the ACL of the lock nodes, in the format of ZooKeeper's command line, such as `world:anyone:r,auth::cdrw`.
    ///
    /// A locker needs the permissions `c`, `d` and `r`. It also needs `w` to be notified before it is
    /// [evicted](lock_core::Locker::evict), and throughput with many tasks is lower without `w`. By default, the
    /// authenticated user has all permissions. Without credentials, everyone has.
    #[must_use]
    pub fn with_acl(mut self, entries: impl Into<String>) -> Self {
        self.acl = Some(entries.into());
        self
    }

    pub(crate) fn uses_tls(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        return false;
    }

    /// Uses TLS for all servers, except those that are listed with `tcp://`.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn with_tls(mut self, tls: crate::config::tls::Tls) -> Self {
        self.tls = Some(tls);
        self
    }
}

/// Returns the error for a connection string that may contain credentials. The error doesn't quote it.
fn credentials_in_address() -> Error {
    let message = "invalid ZooKeeper connection string: it contains `@`; write that as %40 in a parameter, \
                   and pass credentials separately (in Rust, to Target::with_digest)";
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Returns the error for a malformed connection string.
pub(crate) fn invalid_address(reason: &str) -> Error {
    let message = format!(
        "invalid ZooKeeper connection string: {reason}; expected host[:port][,host[:port]…][/chroot]"
    );
    Error::new(ErrorKind::InvalidInput, message).without_effect()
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

/// The characters that separate servers, in addition to whitespace.
const SEPARATORS: [char; 2] = [',', ';'];

/// Returns the address in the format that the client library expects.
fn parse_server(server: &str) -> std::result::Result<String, &'static str> {
    let (scheme, address) = match server.split_once("://") {
        None => (String::new(), server),
        Some((scheme, address)) => match &*scheme.to_ascii_lowercase() {
            "zk" | "zookeeper" => (String::new(), address),
            tcp @ ("tcp" | "tcp+tls") => (format!("{tcp}://"), address),
            _ => return Err("the scheme must be zk, tcp or tcp+tls, or be left out"),
        },
    };
    let (host, port) = match address.strip_prefix('[').map(|rest| rest.split_once(']')) {
        Some(Some((host, ""))) => (host, ""),
        Some(Some((host, rest))) => (
            host,
            rest.strip_prefix(':').ok_or("a closing bracket must be followed by a colon and the port")?,
        ),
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
        return Err("the chroot must appear once, at the end, and applies to all servers");
    }
    match port.parse::<u16>() {
        Ok(1..) => {}
        _ if port.is_empty() => {}
        _ => return Err("a port must be a number from 1 to 65535"),
    }
    Ok(format!("{scheme}{address}"))
}

lock_core::target_from_text!(Target, Self::new);

/// Shows the authentication schemes, but not the credentials.
impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let schemes: Vec<_> = self.auth.iter().map(|(scheme, _)| scheme).collect();
        let mut debug = f.debug_struct("Target");
        debug.field("servers", &self.addresses).field("auth", &schemes).field("query", &self.query());
        debug.finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_credentials() {
        let debug = format!("{:?}", Target::new("zk").unwrap().with_digest("ann", "secret"));
        assert!(debug.contains("digest") && !debug.contains("secret"), "{debug}");
    }
}
