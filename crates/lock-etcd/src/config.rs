//! The endpoints of a cluster, and the settings for connecting to them.

use std::fmt;

use etcd_client::ConnectOptions;
use lock_core::{Error, ErrorKind, Result, backend::is_wrapping};

/// The endpoints of an etcd cluster, and the settings for connecting to them.
///
/// An endpoint is `host:port`, `http://host:port`, or `https://host:port` (which requires the `tls` feature). To
/// specify several, pass a slice or a vector, or separate them with commas, semicolons or whitespace. Quotes around an
/// endpoint are ignored.
///
/// List the nearest endpoint first, because the client only moves to the next one when the current one stops
/// responding.
///
/// # Examples
///
/// ```
/// use lock_etcd::Target;
///
/// # fn main() -> lock_etcd::Result<()> {
/// let target = Target::new(["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"])?.with_user("shop", "secret");
/// assert!(!format!("{target:?}").contains("secret"));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Target {
    pub(crate) endpoints: Vec<String>,
    pub(crate) client: ConnectOptions,
    pub(crate) user: Option<User>,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl Target {
    /// Creates a target from the endpoints of one cluster.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if the list is empty or an endpoint is malformed.
    pub fn new(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        let mut checked = Vec::new();
        let is_separator = |c: char| is_wrapping(c) || matches!(c, ',' | ';');
        for list in endpoints {
            for endpoint in list.as_ref().split(is_separator).filter(|endpoint| !endpoint.is_empty()) {
                checked.push(check(endpoint)?);
            }
        }
        if checked.is_empty() {
            return Err(invalid_endpoint("no endpoint was given"));
        }
        Ok(Self { endpoints: checked, client: ConnectOptions::new(), user: None })
    }

    /// Returns the endpoints in the format of the client library.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Replaces all options of the client library, including its TLS settings. Pass credentials to
    /// [`with_user`](Self::with_user) instead, because credentials in these options make every connection authenticate
    /// separately.
    ///
    /// The locker overrides the options for timeouts, keep-alives, requiring a leader and refreshing tokens.
    #[must_use]
    pub fn with_client_options(mut self, client: ConnectOptions) -> Self {
        self.client = client;
        self
    }

    /// Sets the username and password. All lockers of the process with the same endpoints and credentials share one
    /// authentication token.
    #[must_use]
    pub fn with_user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some(User { name: name.into(), password: password.into() });
        self
    }

    /// Uses these certificates for `https` endpoints.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn with_tls(mut self, tls: etcd_client::TlsOptions) -> Self {
        self.client = self.client.with_tls(tls);
        self
    }
}

fn parse_list(endpoints: &str) -> Result<Target> {
    Target::new([endpoints])
}

fn invalid_endpoint(problem: &str) -> Error {
    let message = format!(
        "invalid etcd endpoint: {problem}; expected host:port, http://host:port or https://host:port"
    );
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Validates an endpoint. It must not contain a password, because errors quote endpoints.
fn check(endpoint: &str) -> Result<String> {
    let (scheme, address) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let scheme = scheme.to_ascii_lowercase();
    let address = address.trim_end_matches('/');
    match scheme.as_str() {
        "" | "http" => {}
        "https" if cfg!(feature = "tls") => {}
        "https" => {
            return Err(invalid_endpoint(
                "https requires TLS, but this program was built without it; enable the `tls` feature of \
                 lock-etcd, lock-any or lockctl",
            ));
        }
        _ => return Err(invalid_endpoint("the scheme must be http or https")),
    }
    if address.contains('@') {
        return Err(invalid_endpoint("it contains credentials, which belong in Target::with_user"));
    }
    if address.contains(['/', '?', '#']) {
        return Err(invalid_endpoint("it cannot have a path or query"));
    }
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    if host.contains(':') && !host.starts_with('[') {
        return Err(invalid_endpoint("an IPv6 address must be in brackets, as in [::1]:2379"));
    }
    if host.is_empty() {
        return Err(invalid_endpoint("the host is missing"));
    }
    if port.is_empty() || address.ends_with(']') {
        return Err(invalid_endpoint("the port is missing (etcd's default is 2379)"));
    }
    if port.parse::<u16>().is_err() {
        return Err(invalid_endpoint("the port must be a number from 1 to 65535"));
    }
    Ok(if scheme.is_empty() { address.to_owned() } else { format!("{scheme}://{address}") })
}

lock_core::target_from_text!(Target, parse_list);

impl<S: AsRef<str>> TryFrom<&[S]> for Target {
    type Error = Error;

    fn try_from(endpoints: &[S]) -> Result<Self> {
        Self::new(endpoints)
    }
}

impl<S: AsRef<str>, const N: usize> TryFrom<[S; N]> for Target {
    type Error = Error;

    fn try_from(endpoints: [S; N]) -> Result<Self> {
        Self::new(endpoints)
    }
}

impl<S: AsRef<str>> TryFrom<Vec<S>> for Target {
    type Error = Error;

    fn try_from(endpoints: Vec<S>) -> Result<Self> {
        Self::new(endpoints)
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_separators_are_accepted() {
        for pasted in [
            "a:1,http://[::1]:2",
            " a:1 ;\thttp://[::1]:2/\r\n",
            "\"a:1\",'HTTP://[::1]:2'\n",
            "a:1\nhttp://[::1]:2,",
            "\u{feff}a:1 http://[::1]:2",
        ] {
            assert_eq!(Target::try_from(pasted).unwrap().endpoints, ["a:1", "http://[::1]:2"], "{pasted:?}");
        }
    }

    #[test]
    fn error_explains_why_an_endpoint_is_invalid() {
        for (bad, reason) in [
            (" ", "no endpoint was given"),
            ("host", "2379"),
            ("http://host/", "2379"),
            (":2379", "the host is missing"),
            ("host:23x9", "the port must be"),
            ("htp://host:1", "the scheme must be"),
            #[cfg(not(feature = "tls"))]
            ("https://host:1", "`tls` feature of lock-etcd"),
            ("::1:2379", "[::1]:2379"),
            ("http://::1:2379", "[::1]:2379"),
            ("[::1]", "2379"),
            ("host:1/v3", "a path or query"),
        ] {
            let error = Target::try_from(bad).unwrap_err();
            assert!(error.to_string().contains(reason), "{bad}: {error}");
        }
    }

    #[test]
    fn error_does_not_quote_an_invalid_endpoint() {
        let none: [&str; 0] = [];
        assert_eq!(Target::new(none).unwrap_err().kind(), ErrorKind::InvalidInput);
        for bad in
            ["", "secret", "redis://secret:1", "http://me:secret@host:1", "secret:http", "host:1/secret"]
        {
            let error = Target::try_from(bad).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{bad}");
            assert!(!format!("{error:?}").contains("secret"), "{error:?}");
        }
    }
}
