//! Addresses as people paste them.

use std::borrow::Cow;

use lock_core::{Error, ErrorKind, Result, backend::is_wrapping};
use redis::{Client, ConnectionAddr, RedisError};

const SCHEMES: [&str; 7] = ["redis", "rediss", "valkey", "valkeys", "unix", "redis+unix", "valkey+unix"];

/// Reads an address. Quotes and blanks around the address do not count, and a password may have any characters.
pub(crate) fn read(pasted: &str) -> Result<Client> {
    let address: &str = pasted.trim_matches(is_wrapping);
    if address.is_empty() {
        return Err(invalid("the URL is empty"));
    }
    let servers = address.rsplit_once('@').map_or(address, |(_, servers)| servers);
    let separators = |separator: char| separator.is_whitespace() || matches!(separator, ',' | ';');
    if servers.contains(separators) || address.split(separators).skip(1).any(|next| next.contains("://")) {
        let message = "expected one Redis URL, but got a list of URLs; use Target::cluster_urls for a Redis \
                       Cluster, or lock-redlock for independent servers";
        return Err(refused(message));
    }
    Client::open(&*with_readable_login(address))
        .map_err(|error| syntax_problem(address).map_or_else(|| unreadable(&error), invalid))
}

/// Writes the address of a client without user and password, so that it can be read again.
pub(crate) fn written(client: &Client) -> String {
    let info = client.get_connection_info();
    let database = info.redis_settings().db();
    let (scheme, host, port, end) = match info.addr() {
        ConnectionAddr::Tcp(host, port) => ("redis", host, port, ""),
        ConnectionAddr::TcpTls { host, port, insecure, .. } => {
            ("rediss", host, port, if *insecure { "#insecure" } else { "" })
        }
        socket => {
            // What would end a path, or look like a list.
            let encoded = |character| match character {
                '%' | '?' | '#' | ',' | ';' | ' ' => format!("%{:02X}", u32::from(character)),
                _ => String::from(character),
            };
            let path: String = socket.to_string().chars().map(encoded).collect();
            let database = if database == 0 { String::new() } else { format!("?db={database}") };
            return format!("unix://{path}{database}");
        }
    };
    // The colons of an IPv6 address would be taken for that before the port.
    let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
    let database = if database == 0 { String::new() } else { format!("/{database}") };
    format!("{scheme}://{host}:{port}{database}{end}")
}

/// Finds a mistake in the scheme, host or port, which the client library doesn't tell apart. The result never quotes
/// the URL, because any part of a malformed URL can be the password.
fn syntax_problem(url: &str) -> Option<&'static str> {
    let (scheme, rest): (&str, &str) = url.split_once(':').unwrap_or_default();
    let scheme: String = scheme.to_ascii_lowercase();
    let rest: &str = match (SCHEMES.contains(&&*scheme), rest.strip_prefix("//")) {
        (true, _) if scheme.ends_with("unix") => return None,
        (true, Some(rest)) => rest,
        (true, None) => return Some("the scheme must be followed by `://`"),
        (false, Some(_)) => return Some("the scheme must be redis, rediss (for TLS) or unix"),
        (false, None) => return Some("the scheme is missing"),
    };
    let server: &str = rest.rsplit('@').next()?.split(['/', '?', '#']).next()?;
    let (host, port): (&str, &str) = match server.rsplit_once(':') {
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

/// Creates the error for a URL or a configuration that the client library rejects.
pub(crate) fn unreadable(error: &RedisError) -> Error {
    // The library's own text is left out, because it may quote a part of the URL.
    let text: String = error.to_string();
    if text.contains("feature") {
        return refused(
            "the connection requires TLS, but this program was built without it; enable the `tls` feature of \
             lock-setnx, lock-redlock, lock-any or lockctl",
        );
    }
    let problems: [(&str, &str); 7] = [
        ("database number", "the database must be a number"),
        ("wildcard", "the host cannot be a wildcard address such as 0.0.0.0"),
        ("fragment", "the only supported fragment is #insecure"),
        ("UTF-8", "the username or password is not valid UTF-8 after percent-decoding"),
        ("protocol version", "the `protocol` parameter must be resp2 or resp3"),
        ("Missing path", "the socket path must be absolute, as in unix:///run/redis.sock"),
        ("did not parse", "the host is not a valid name or IP address"),
    ];
    let found: Option<(&str, &str)> = problems.into_iter().find(|(words, _)| text.contains(words));
    invalid(found.map_or("the client library rejects it", |(_, problem)| problem))
}

fn invalid(problem: &str) -> Error {
    refused(&format!("invalid Redis URL: {problem}; expected redis://[user:password@]host[:port][/database]"))
}

fn refused(message: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Encodes characters in the login that would end the login. No such character stands before an `@` for another reason.
fn with_readable_login(address: &str) -> Cow<'_, str> {
    let Some((scheme, rest)) = address.split_once("://").filter(|(scheme, _)| !scheme.contains("unix"))
    else {
        return Cow::Borrowed(address);
    };
    match rest.rsplit_once('@') {
        Some((login, server)) if login.contains(['/', '?', '#']) => {
            let login = login.replace('/', "%2F").replace('?', "%3F").replace('#', "%23");
            Cow::Owned(format!("{scheme}://{login}@{server}"))
        }
        _ => Cow::Borrowed(address),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(not(feature = "tls"))]
    fn a_missing_tls_feature_names_the_crate() {
        let error: Error = read("rediss://a").unwrap_err();
        assert!(error.to_string().contains("`tls` feature of lock-setnx"), "{error}");
    }

    #[test]
    fn a_socket_may_have_any_path() {
        let client = read("unix:///run/a@b/redis.sock").unwrap();
        assert_eq!(client.get_connection_info().addr().to_string(), "/run/a@b/redis.sock");
    }
}
