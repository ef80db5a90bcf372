//! The address of an API server.

use std::fmt;

use hyper::Uri;

/// The URL of an API server, without credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) is_tls: bool,
    /// The host and port as they appear in the URL.
    pub(crate) authority: String,
    /// The host, without the brackets around an IPv6 address.
    pub(crate) host: String,
    /// The host and an explicit port, in the form that hyper-util expects.
    pub(crate) address: Uri,
    /// The prefix of all request paths, without a trailing slash. Gateways such as Rancher use one.
    pub(crate) path: String,
}

impl Endpoint {
    /// Parses `url`, or returns what is wrong with it.
    pub(crate) fn parse(url: &str) -> Result<Self, &'static str> {
        let (is_tls, rest): (bool, &str) = match url.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, rest),
            _ => return Err("a server must start with https:// or http://"),
        };
        if rest.contains('@') {
            return Err("it cannot contain a username or password");
        }
        if rest.contains(',') {
            return Err("it can only specify one server");
        }
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port): (&str, u16) = match authority.rsplit_once(':') {
            Some((host, port)) if !authority.ends_with(']') => {
                (host, port.parse().map_err(|_| "the port must be a number from 1 to 65535")?)
            }
            _ => (authority, if is_tls { 443 } else { 80 }),
        };
        if host.is_empty() {
            return Err("the host is missing");
        }
        if host.contains(':') && !host.starts_with('[') {
            return Err("an IPv6 address must be in brackets, as in [::1]:6443");
        }
        let is_valid = !url.contains(['?', '#']) && url.parse::<Uri>().is_ok();
        let address = format!("http://{host}:{port}").parse().ok().filter(|_| is_valid);
        Ok(Self {
            is_tls,
            authority: authority.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            address: address.ok_or("the host or path contains an invalid character")?,
            path: path.trim_end_matches('/').to_owned(),
        })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.is_tls { "https" } else { "http" }, self.authority, self.path)
    }
}
