//! Chooses the HTTP proxy for an API server, as kubectl does.

use std::net::IpAddr;

use hyper::header::HeaderValue;
use hyper_util::client::proxy::matcher::Matcher;
use lock_core::{__private::is_wrapping, Result};
use percent_encoding::percent_decode_str;

use crate::config::{bearer_token::basic_auth, endpoint::Endpoint, files::misconfigured};

#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) endpoint: Endpoint,
    pub(crate) authorization: Option<HeaderValue>,
}

impl Proxy {
    /// Parses `[http://][USER:PASSWORD@]HOST[:PORT]`. hyper-util would treat the rest of a password with an unencoded
    /// `@` or `/` as the host, which messages show.
    pub(super) fn parse(url: &str) -> Option<Self> {
        let url: &str = url.trim_matches(is_wrapping);
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (login, host) = rest.rsplit_once('@').unwrap_or(("", rest));
        let endpoint = Endpoint::parse(&format!("{scheme}://{host}")).ok().filter(|proxy| !proxy.is_tls)?;
        let (username, password) = login.split_once(':').unwrap_or((login, ""));
        let [username, password] = [username, password].map(|text| Vec::from_iter(percent_decode_str(text)));
        Some(Self { endpoint, authorization: (!login.is_empty()).then(|| basic_auth(username, password)) })
    }

    /// Returns the proxy in `HTTPS_PROXY`, if it applies to `server`.
    pub(super) fn from_environment(
        server: &Endpoint,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>> {
        let variable = |name: &str| variable(name).or_else(|| variable(&name.to_ascii_lowercase()));
        let no_proxy: String = variable("NO_PROXY").unwrap_or_default();
        let url = variable("HTTPS_PROXY").filter(|_| server.is_tls && !is_exempt(server, &no_proxy));
        let message = "HTTPS_PROXY must have the form http://[USER:PASSWORD@]HOST:PORT; to connect without a proxy, \
                       add the API server's host to NO_PROXY";
        url.map(|url| Self::parse(&url).ok_or_else(|| misconfigured(message))).transpose()
    }
}

fn is_exempt(server: &Endpoint, no_proxy: &str) -> bool {
    // Unlike Go, hyper-util doesn't know `*.example.com` and `host:port`, and doesn't apply `*` to IP addresses.
    let port = format!(":{}", server.address.port_u16().unwrap_or_default());
    let entries = no_proxy.split(',').map(|entry| match entry.trim_matches(is_wrapping) {
        "*" => &server.host,
        entry => entry.trim_end_matches(&port).trim_matches(['*', '[', ']']),
    });
    let matcher = Matcher::builder().all("proxy").no(entries.collect::<Vec<_>>().join(",")).build();
    server.host.eq_ignore_ascii_case("localhost")
        || server.host.parse().is_ok_and(|address: IpAddr| address.to_canonical().is_loopback())
        || matcher.intercept(&server.address).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_no_proxy_are_exempt() {
        for (host, exempt, proxied) in [
            (
                "api.example:6443",
                "a, API.example|.example|*.example|api.example:6443|*",
                "|pi.example|api.example:1",
            ),
            ("10.0.0.1", "10.0.0.0/8|10.0.0.1:443|*", "10.0.0.2"),
            ("[fd00::1]", "fd00::/8|[fd00::1]:443", "fd00::2"),
        ] {
            let server = Endpoint::parse(&format!("https://{host}")).unwrap();
            assert!(exempt.split('|').all(|no_proxy| is_exempt(&server, no_proxy)), "{host}");
            assert!(!proxied.split('|').any(|no_proxy| is_exempt(&server, no_proxy)), "{host}");
        }
        for url in ["https://localhost", "https://127.0.0.2", "https://[::1]"] {
            assert!(is_exempt(&Endpoint::parse(url).unwrap(), ""), "{url}");
        }
    }
}
