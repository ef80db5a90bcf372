//! Splits a Redis URL into its parts, and explains syntax errors.

use std::borrow::Cow;

use lock_core::{Error, Result};
use redis::Client;

use crate::{
    config::parameters::Parameter,
    error::{invalid_config, invalid_input},
};

const SCHEMES: [&str; 7] = ["redis", "rediss", "valkey", "valkeys", "unix", "redis+unix", "valkey+unix"];

/// The parts of `scheme://credentials@location?query#fragment`.
pub(super) struct Parts<'a> {
    pub(super) is_socket: bool,
    pub(super) credentials: &'a str,
    pub(super) location: &'a str,
    pub(super) query: &'a str,
    pub(super) fragment: &'a str,
}

impl<'a> Parts<'a> {
    pub(super) fn of(url: &'a str) -> Self {
        let (scheme, rest) = url.split_once(':').unwrap_or_default();
        let is_socket = scheme.to_ascii_lowercase().ends_with("unix");
        let rest = rest.strip_prefix("//").unwrap_or(rest);
        let (credentials, rest) = rest.rsplit_once('@').filter(|_| !is_socket).unwrap_or(("", rest));
        let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        Self { is_socket, credentials, location, query, fragment }
    }

    /// The credentials end at the last `@`, so one in a parameter would turn the rest of its value into the host.
    pub(super) fn reject_at_sign_in_query(&self) -> Result<()> {
        let (_, query) = self.credentials.split_once('?').unwrap_or_default();
        let mut pairs = query.split(['?', '&']).filter_map(|pair| pair.split_once('='));
        if pairs.any(|(name, _)| Parameter::named(name).is_some()) {
            return Err(invalid_input("invalid Redis URL: write an `@` in a parameter as %40"));
        }
        Ok(())
    }
}

/// Passes the URL of a single server to the client library. `invalid` creates the error for a syntax problem.
pub(super) fn open(url: &str, invalid: impl FnOnce(&str) -> Error) -> Result<Client> {
    Client::open(&*escape_credentials(url))
        .map_err(|error| syntax_problem(url).map_or_else(|| invalid_config(&error), invalid))
}

/// Finds an error in the scheme, host or port, which the client library doesn't distinguish. The result never quotes
/// the URL, because any part of a malformed URL can be the password.
fn syntax_problem(url: &str) -> Option<&'static str> {
    let (scheme, rest) = url.split_once(':').unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    let rest = match (SCHEMES.contains(&&*scheme), rest.strip_prefix("//")) {
        (true, _) if scheme.ends_with("unix") => return None,
        (true, Some(rest)) => rest,
        (true, None) => return Some("the scheme must be followed by `://`"),
        (false, Some(_)) => {
            return Some("the scheme must be redis, rediss (for TLS), redis+sentinel, redis+cluster or unix");
        }
        (false, None) => return Some("the scheme is missing"),
    };
    let server = rest.rsplit('@').next()?.split(['/', '?', '#']).next()?;
    let (host, port) = match server.rsplit_once(':') {
        Some(parts) if !server.ends_with(']') => parts,
        _ => (server, ""),
    };
    if host.is_empty() {
        Some("the host is missing")
    } else if host.contains([':', '[']) && !(host.starts_with('[') && host.ends_with(']')) {
        Some("an IPv6 address must be in brackets, as in [::1]:6379, and a password must be followed by `@`")
    } else if !port.is_empty() && port.parse::<u16>().is_err() {
        Some("the port must be a number from 1 to 65535")
    } else {
        None
    }
}

/// Percent-encodes the characters that would cut the credentials short. They have no other meaning before an `@`.
fn escape_credentials(url: &str) -> Cow<'_, str> {
    if Parts::of(url).is_socket {
        // The client library would read a `+` in `?pass=` as a space.
        return Cow::Owned(
            url.split_once('?')
                .map_or(url.into(), |(path, query)| format!("{path}?{}", query.replace('+', "%2B"))),
        );
    }
    let Some((scheme, rest)) = url.split_once("://") else { return Cow::Borrowed(url) };
    match rest.rsplit_once('@') {
        Some((credentials, server)) if credentials.contains(['/', '?', '#']) => {
            let credentials = credentials.replace('/', "%2F").replace('?', "%3F").replace('#', "%23");
            Cow::Owned(format!("{scheme}://{credentials}@{server}"))
        }
        _ => Cow::Borrowed(url),
    }
}
