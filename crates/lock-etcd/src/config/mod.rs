//! The endpoints of a cluster, and the settings for connecting to them.

pub(crate) mod query;

use std::fmt;

use etcd_client::ConnectOptions;
use lock_core::{__private::is_wrapping, CredentialProvider, Error, ErrorKind, Result};

use crate::config::query::TlsFiles;

const NO_TLS: &str = "https requires TLS, but this program was built without it; enable the `tls` feature of \
                      lock-etcd, lock-any or lockctl";

/// The endpoints of an etcd cluster, and the settings for connecting to them.
///
/// An endpoint is `host:port`, `http://host:port`, or `https://host:port` (which requires the `tls` feature). To
/// specify several, pass a slice or a vector, or separate them with commas, semicolons or whitespace. Quotes around an
/// endpoint are ignored.
///
/// A query after the last endpoint specifies the [TLS files](crate#tls) for all of them, as in
/// `https://a:2379,https://b:2379?ca=FILE&cert=FILE&key=FILE`.
///
/// List the nearest endpoint first, because the client only moves to the next one when the current one stops
/// responding.
///
/// # TLS
///
/// In the path of a TLS file, percent-encode `%`, `&`, `?`, `@` and commas. An unknown parameter is an error. For other
/// TLS settings, or for certificates that aren't in files, use `with_tls`.
///
/// With the feature `tls-no-provider`, an encrypted connection installs a crypto provider for the process if you
/// haven't. If both or neither of aws-lc and ring are enabled, it fails instead. An endpoint without a scheme then
/// counts as encrypted if you pass [client options](Self::with_client_options).
///
/// If your application enables `etcd-client/tls-openssl`, that crate fails to compile with our TLS features. Change
/// yours to `etcd-client/tls-ring` or `tls-aws-lc`.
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
    /// Whether the application has changed `client`, which doesn't reveal whether it contains TLS settings.
    has_client_options: bool,
    pub(crate) user: Option<User>,
    pub(crate) provider: Option<CredentialProvider>,
    pub(crate) tls_files: TlsFiles,
    /// The options to which the files are added. `client` has them too, but doesn't reveal them.
    #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
    pub(crate) tls: Box<etcd_client::TlsOptions>,
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl Target {
    /// Creates a target from the endpoints of one cluster.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if the list is empty, or an endpoint or the query is malformed.
    pub fn new(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        let text = endpoints.into_iter().map(|list| list.as_ref().to_owned()).collect::<Vec<_>>().join(",");
        let (list, query) = text.split_once('?').unwrap_or((&text, ""));
        let mut checked = Vec::new();
        let is_separator = |c: char| is_wrapping(c) || matches!(c, ',' | ';');
        for endpoint in list.split(is_separator).filter(|endpoint| !endpoint.is_empty()) {
            checked.push(check(endpoint)?);
        }
        if checked.is_empty() {
            return Err(invalid_endpoint("no endpoint was given"));
        }
        let tls_files = TlsFiles::parse(query.trim_end_matches(is_separator))?;
        if !tls_files.is_empty() {
            if checked.iter().any(|endpoint| endpoint.starts_with("http://")) {
                return Err(query::invalid("ca, cert and key require https:// endpoints"));
            }
            if !cfg!(any(feature = "tls", feature = "tls-no-provider")) {
                return Err(query::invalid(NO_TLS));
            }
        }
        Ok(Self {
            endpoints: checked,
            client: ConnectOptions::new(),
            has_client_options: false,
            user: None,
            provider: None,
            tls_files,
            #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
            tls: Box::default(),
        })
    }

    /// Returns the endpoints in the format of the client library.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns the query that specifies the TLS files. It is empty or starts with `?`, and contains no secret.
    #[must_use]
    pub fn query(&self) -> String {
        self.tls_files.to_string()
    }

    /// Replaces all options of the client library, including its TLS settings. Pass credentials to
    /// [`with_user`](Self::with_user) instead, because credentials in these options make every connection authenticate
    /// separately.
    ///
    /// The locker overrides the options for timeouts, keep-alives, requiring a leader and refreshing tokens. If the
    /// target has [TLS files](crate#tls), it overrides the TLS settings too.
    #[must_use]
    pub fn with_client_options(mut self, client: ConnectOptions) -> Self {
        self.client = client;
        self.has_client_options = true;
        #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
        {
            *self.tls = etcd_client::TlsOptions::new();
        }
        self
    }

    /// Sets the username and password. All lockers of the process with the same endpoints and credentials share one
    /// authentication token.
    #[must_use]
    pub fn with_user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some(User { name: name.into(), password: password.into() });
        self
    }

    /// Gets the password from `provider` for each login, instead of using a fixed one. A locker logs in when it
    /// connects, and whenever etcd rejects its authentication token, for example after a password change.
    ///
    /// The username is the [credential's](lock_core::Credential::with_username), or else the one that you pass to
    /// [`with_user`](Self::with_user). Lockers only share a token if they use clones of one provider.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_etcd::{Credential, CredentialProvider, Target};
    ///
    /// let provider = CredentialProvider::new(|| async {
    ///     let password = std::fs::read_to_string("/run/secrets/etcd")?;
    ///     std::io::Result::Ok(Credential::new(password.trim_end()).with_username("shop"))
    /// });
    /// let target = Target::new(["10.0.0.1:2379"])?.with_credential_provider(provider);
    /// # Ok::<(), lock_etcd::Error>(())
    /// ```
    #[must_use]
    pub fn with_credential_provider(mut self, provider: CredentialProvider) -> Self {
        self.provider = Some(provider);
        self
    }

    /// Uses these options for `https` endpoints. For certificates that are rotated, use [TLS files](crate#tls), which
    /// are added to these options.
    #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
    #[must_use]
    pub fn with_tls(mut self, tls: etcd_client::TlsOptions) -> Self {
        self.client = self.client.with_tls(tls.clone());
        self.has_client_options = true;
        *self.tls = tls;
        self
    }

    /// Returns whether etcd may know the client as a user, from a password or from a certificate.
    pub(crate) fn may_have_user(&self) -> bool {
        self.user.is_some()
            || self.provider.is_some()
            || self.tls_files.identity.is_some()
            || self.has_client_options
    }

    /// Fails where rustls would panic for lack of a crypto provider.
    #[doc(hidden)]
    pub fn check_crypto_provider(&self) -> Result<()> {
        // An endpoint without a scheme uses TLS if there are settings for it.
        let has_settings = self.has_client_options || !self.tls_files.is_empty();
        let may_use_tls = |endpoint: &String| {
            endpoint.starts_with("https://") || has_settings && !endpoint.starts_with("http://")
        };
        if self.endpoints.iter().any(may_use_tls) {
            #[cfg(feature = "tls-no-provider")]
            lock_core::crypto_providers!().choose()?;
        }
        Ok(())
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
        "https" if cfg!(any(feature = "tls", feature = "tls-no-provider")) => {}
        "https" => return Err(invalid_endpoint(NO_TLS)),
        _ => return Err(invalid_endpoint("the scheme must be http or https")),
    }
    if address.contains('@') {
        return Err(invalid_endpoint("it contains credentials, which belong in Target::with_user"));
    }
    if address.contains(['/', '#']) {
        return Err(invalid_endpoint("it cannot have a path or fragment"));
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
            ("::1:2379", "[::1]:2379"),
            ("http://::1:2379", "[::1]:2379"),
            ("[::1]", "2379"),
            ("host:1/v3", "a path"),
            ("a:1?ca=x,b:1", "after the last endpoint"),
            ("a:1?ca=x&cacert=y", "more than once"),
            ("a:1?cert=x", "both cert=FILE and key=FILE"),
            ("a:1?ca=", "`ca` is empty"),
            ("a:1?cafile=x", "unknown parameter `cafile`"),
            ("http://a:1?ca=x", "require https"),
        ] {
            let error = Target::try_from(bad).unwrap_err();
            assert!(error.to_string().contains(reason), "{bad}: {error}");
        }
    }

    #[test]
    fn error_does_not_quote_an_invalid_endpoint() {
        let none: [&str; 0] = [];
        assert_eq!(Target::new(none).unwrap_err().kind(), ErrorKind::InvalidInput);
        for bad in [
            "",
            "secret",
            "redis://secret:1",
            "http://me:secret@host:1",
            "secret:http",
            "host:1/secret",
            "a:1?password=secret",
            "me:1?secret@a:1",
            "a:1?cert=a&key=-----BEGIN secret",
        ] {
            let error = Target::try_from(bad).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{bad}");
            assert!(!format!("{error:?}").contains("secret"), "{error:?}");
        }
    }
}
