//! Formats a target as a URL without credentials.

use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, utf8_percent_encode};
use redis::{Client, ConnectionAddr};

use crate::config::{
    Target, TargetKind,
    server::{tcp_address, uses_tls},
};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'/');

/// Returns `None` if no URL describes the target.
pub(super) fn url(target: &Target) -> Option<String> {
    let mut query = Vec::new();
    let (client, topology, location) = match &*target.kind {
        TargetKind::Single(client) => {
            (&**client, "", host_and_port(client).unwrap_or_else(|| socket_path(client)))
        }
        #[cfg(feature = "sentinel")]
        TargetKind::SentinelUrls { sentinels, primary } => {
            if uses_tls(&sentinels[0]) != uses_tls(primary) {
                query.push(format!("sentinel_tls={}", uses_tls(&sentinels[0])));
            }
            let name = encode(tcp_address(primary)?.0).replace('/', "%2F");
            // A number by itself would be taken for the database.
            let is_ambiguous = name.parse::<u32>().is_ok() && database(primary) == 0;
            (
                &**primary,
                "+sentinel",
                format!("{}/{name}{}", hosts(sentinels)?, if is_ambiguous { "/0" } else { "" }),
            )
        }
        #[cfg(feature = "cluster")]
        TargetKind::Cluster { seeds, rebuild: Some(_), .. } => (seeds.first()?, "+cluster", hosts(seeds)?),
        _ => return None,
    };
    let is_socket = tcp_address(client).is_none();
    let scheme = if is_socket {
        "unix"
    } else if uses_tls(client) {
        "rediss"
    } else {
        "redis"
    };
    let mut url = format!("{scheme}{topology}://{location}");
    match database(client) {
        0 => {}
        number if is_socket => query.push(format!("db={number}")),
        number => url = format!("{url}/{number}"),
    }
    query.extend(target.accepts_eviction.then(|| "accept_eviction=true".to_owned()));
    query.extend(target.failover.to_query());
    let files = target
        .tls_files
        .iter()
        .flat_map(|files| [("ca", &files.ca), ("cert", &files.cert), ("key", &files.key)]);
    query.extend(files.filter_map(|(name, path)| Some(format!("{name}={}", encode(path.as_ref()?)))));
    if !query.is_empty() {
        url = format!("{url}?{}", query.join("&"));
    }
    if matches!(client.get_connection_info().addr(), ConnectionAddr::TcpTls { insecure: true, .. }) {
        url.push_str("#insecure");
    }
    Some(url)
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn database(client: &Client) -> i64 {
    client.get_connection_info().redis_settings().db()
}

fn host_and_port(client: &Client) -> Option<String> {
    let (host, port) = tcp_address(client)?;
    // Without brackets, a colon in an IPv6 address would be taken for the port separator.
    Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}

#[cfg(any(feature = "sentinel", feature = "cluster"))]
fn hosts(clients: &[Client]) -> Option<String> {
    Some(clients.iter().map(host_and_port).collect::<Option<Vec<_>>>()?.join(","))
}

fn socket_path(client: &Client) -> String {
    // These characters would terminate the path, or be taken for a list separator.
    const RESERVED: &AsciiSet = &CONTROLS.add(b'%').add(b'?').add(b'#').add(b',').add(b';').add(b' ');
    utf8_percent_encode(&client.get_connection_info().addr().to_string(), RESERVED).to_string()
}
