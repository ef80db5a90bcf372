//! Parses and formats Redis URLs.

use std::borrow::Cow;

use lock_core::{Error, ErrorKind, Result, backend::is_wrapping};
use redis::{Client, ConnectionAddr, RedisError};

const SCHEMES: [&str; 7] = ["redis", "rediss", "valkey", "valkeys", "unix", "redis+unix", "valkey+unix"];

/// Parses a URL. Surrounding quotes and whitespace are ignored, and the password can contain any character.
pub(crate) fn parse_url(input: &str) -> Result<Client> {
    let url = input.trim_matches(is_wrapping);
    if url.is_empty() {
        return Err(invalid_url("the URL is empty"));
    }
    let servers = url.rsplit_once('@').map_or(url, |(_, servers)| servers);
    let separators = |separator: char| separator.is_whitespace() || matches!(separator, ',' | ';');
    if servers.contains(separators) || url.split(separators).skip(1).any(|next| next.contains("://")) {
        let message = "expected one Redis URL, but got a list of URLs; use Target::cluster_urls for a Redis \
                       Cluster, or lock-redlock for independent servers";
        return Err(invalid_input(message));
    }
    Client::open(&*escape_credentials(url))
        .map_err(|error| syntax_problem(url).map_or_else(|| invalid_config(&error), invalid_url))
}

/// Returns the client's URL without credentials, in a form that [`parse_url`] accepts.
pub(crate) fn format_url(client: &Client) -> String {
    let info = client.get_connection_info();
    let database = info.redis_settings().db();
    let (scheme, host, port, fragment) = match info.addr() {
        ConnectionAddr::Tcp(host, port) => ("redis", host, port, ""),
        ConnectionAddr::TcpTls { host, port, insecure, .. } => {
            ("rediss", host, port, if *insecure { "#insecure" } else { "" })
        }
        socket => {
            // These characters would terminate the path, or be taken for a list separator.
            let encoded = |character| match character {
                '%' | '?' | '#' | ',' | ';' | ' ' => format!("%{:02X}", u32::from(character)),
                _ => String::from(character),
            };
            let path: String = socket.to_string().chars().map(encoded).collect();
            let database = if database == 0 { String::new() } else { format!("?db={database}") };
            return format!("unix://{path}{database}");
        }
    };
    // Without brackets, a colon in an IPv6 address would be taken for the port separator.
    let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
    let database = if database == 0 { String::new() } else { format!("/{database}") };
    format!("{scheme}://{host}:{port}{database}{fragment}")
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
        (false, Some(_)) => return Some("the scheme must be redis, rediss (for TLS) or unix"),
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

/// Creates the error for a URL or a configuration that the client library rejects.
pub(crate) fn invalid_config(error: &RedisError) -> Error {
    // The library's own text is left out, because it may quote a part of the URL.
    let text = error.to_string();
    if text.contains("feature") {
        return invalid_input(
            "the connection requires TLS, but this program was built without it; enable the `tls` feature of \
             lock-setnx, lock-redlock, lock-any or lockctl",
        );
    }
    let problems = [
        ("database number", "the database must be a number"),
        ("wildcard", "the host cannot be a wildcard address such as 0.0.0.0"),
        ("fragment", "the only supported fragment is #insecure"),
        ("UTF-8", "the username or password is not valid UTF-8 after percent-decoding"),
        ("protocol version", "the `protocol` parameter must be resp2 or resp3"),
        ("Missing path", "the socket path must be absolute, as in unix:///run/redis.sock"),
        ("did not parse", "the host is not a valid name or IP address"),
    ];
    let found = problems.into_iter().find(|(needle, _)| text.contains(needle));
    invalid_url(found.map_or("the client library rejects it", |(_, problem)| problem))
}

fn invalid_url(problem: &str) -> Error {
    invalid_input(&format!(
        "invalid Redis URL: {problem}; expected redis://[user:password@]host[:port][/database]"
    ))
}

fn invalid_input(message: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Percent-encodes the characters that would cut the credentials short. They have no other meaning before an `@`.
fn escape_credentials(url: &str) -> Cow<'_, str> {
    let Some((scheme, rest)) = url.split_once("://").filter(|(scheme, _)| !scheme.contains("unix")) else {
        return Cow::Borrowed(url);
    };
    match rest.rsplit_once('@') {
        Some((credentials, server)) if credentials.contains(['/', '?', '#']) => {
            let credentials = credentials.replace('/', "%2F").replace('?', "%3F").replace('#', "%23");
            Cow::Owned(format!("{scheme}://{credentials}@{server}"))
        }
        _ => Cow::Borrowed(url),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(not(feature = "tls"))]
    fn a_missing_tls_feature_names_the_crate() {
        let error = parse_url("rediss://a").unwrap_err();
        assert!(error.to_string().contains("`tls` feature of lock-setnx"), "{error}");
    }

    #[test]
    fn socket_path_can_contain_an_at_sign() {
        let client = parse_url("unix:///run/a@b/redis.sock").unwrap();
        assert_eq!(client.get_connection_info().addr().to_string(), "/run/a@b/redis.sock");
    }
}
