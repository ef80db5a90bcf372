//! Parses `kube:` URLs.

pub(crate) mod bearer_token;
pub(crate) mod cluster;
pub(crate) mod endpoint;
pub(crate) mod files;
mod kubeconfig;
mod kubectl;
pub(crate) mod plugin;
pub(crate) mod proxy;
pub(crate) mod resolve;
pub(crate) mod tls;
mod verifier;

use std::{fmt, str::FromStr};

use lock_core::{
    __private::{format_query, is_wrapping, parse_query, query_pairs},
    CredentialProvider, Error, ErrorKind, Result,
};
use percent_encoding::{AsciiSet, CONTROLS};

use crate::config::endpoint::Endpoint;

/// The characters of a parameter that cannot appear literally in a URL.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'&').add(b'\'').add(b',');

/// The parameters of a URL that specifies a server.
const FILES: [&str; 4] = ["ca", "token-file", "cert", "key"];

/// The beginnings of the tokens of service accounts, OpenShift, EKS and GKE, of PEM, and of PEM in base64.
const SECRET_PREFIXES: [&str; 6] = ["eyJ", "sha256~", "k8s-aws-v1.", "ya29.", "-----", "LS0tLS"];

/// The Kubernetes cluster and namespace that store the locks.
///
/// | URL | Server and credentials | Namespace |
/// |---|---|---|
/// | `kube:` | [From the environment](Self::from_environment) | From the environment |
/// | `kube:jobs` | From the environment | `jobs` |
/// | `kube:jobs?context=prod` | From this context of the kubeconfig | `jobs` |
/// | `kube:https://host:6443/jobs?ca=FILE&token-file=FILE` | This server, with a bearer token | `jobs` |
/// | `kube:https://host:6443/jobs?ca=FILE&cert=FILE&key=FILE` | This server, with a client certificate | `jobs` |
/// | `kube:http://127.0.0.1:8001/jobs` | Those of the `kubectl proxy` on this port | `jobs` |
///
/// Certificates and keys are PEM files. Without `ca`, the server is verified against the system's root certificates.
/// A URL that specifies a server never uses the environment's credentials.
///
/// Parsing a URL reads no files and no environment variables. A target never shows a secret, so you can log it.
///
/// The file in `?ca=FILE` can contain a CA certificate or the server's own certificate.
///
/// # Kubeconfig
///
/// Reading a kubeconfig requires `kubectl` on the `PATH`. `KUBECONFIG` can list several files. A path inside a
/// kubeconfig is relative to that file's directory.
///
/// In a pod with a `~/.kube/config`, `kube:` and `kube:NAMESPACE` are rejected, because they could mean either cluster.
/// Set `KUBECONFIG` or `?context=` to use the file. To use the pod's cluster, remove the file or specify the server.
///
/// Tokens, client certificates, `username`, `exec`, impersonation (`as`), `tls-server-name` and
/// `insecure-skip-tls-verify` work as in `kubectl`. These settings differ:
///
/// - `auth-provider` is rejected. Use the `exec` plugin that replaces it.
/// - `proxy-url` must be an [`http://` proxy](#proxies).
/// - A context without a namespace means `default`, even in a pod.
/// - The preferences in a `kuberc` file, including its allowlist of plugins, don't apply.
///
/// # Proxies
///
/// The locker connects through the kubeconfig's `proxy-url`, or else through `HTTPS_PROXY`. As in `kubectl`, that
/// variable doesn't apply to `http://` servers, loopback addresses, or the hosts in `NO_PROXY`. Unlike in `kubectl`, it
/// is also ignored for `kube:` and `kube:NAMESPACE` in a pod, unless `KUBECONFIG` is set.
///
/// The proxy's URL must have the form `http://[USER:PASSWORD@]HOST:PORT`. To use a SOCKS or `https://` proxy, run
/// `kubectl proxy` and connect to that instead. Every local user can then use your credentials.
///
/// # Credential plugins
///
/// If the kubeconfig's user has an `exec` section and no other credentials, the locker runs that command, so only use
/// kubeconfigs that you trust. The plugin can use version `v1` or `v1beta1`, and can return a token or a client
/// certificate. It has 60 seconds to finish.
///
/// The plugin runs again halfway to its `expirationTimestamp`, and whenever the server responds with 401. If it fails,
/// the locker keeps using the previous credentials until they expire.
///
/// A plugin never gets standard input, which belongs to your application, so `interactiveMode: Always` is rejected. If
/// your plugin prompts you to log in, run a `kubectl` command first. The plugin's messages go to standard error.
///
/// # Rotating credentials
///
/// A token file is read for every request. Certificate, key and CA files are read for every new connection, even if a
/// kubeconfig specifies them. The kubeconfig itself is only read once, along with any credentials embedded in it.
///
/// To get bearer tokens from your own code, use [`with_credential_provider`](Self::with_credential_provider).
///
/// # Examples
///
/// ```
/// use lock_kube::Target;
///
/// # fn main() -> lock_kube::Result<()> {
/// let target: Target = "kube:jobs".parse()?;
/// assert_eq!(target, Target::from_environment().with_namespace("jobs")?);
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Target {
    /// `None` if the server comes from the environment.
    pub(crate) server: Option<Server>,
    pub(crate) namespace: Option<String>,
    context: Option<String>,
    provider: Option<CredentialProvider>,
}

/// A server that the URL specifies, with the files that are needed to connect to it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) endpoint: Endpoint,
    pub(crate) ca: Option<String>,
    pub(crate) token_file: Option<String>,
    pub(crate) cert: Option<String>,
    pub(crate) key: Option<String>,
}

impl Target {
    /// Parses `url`.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if the URL is malformed. The message doesn't repeat it.
    pub fn new(url: &str) -> Result<Self> {
        url.parse()
    }

    /// Returns the target `kube:`, which finds the cluster when a locker connects.
    ///
    /// In a pod, the locker uses the pod's service account and namespace. Outside a pod, or if `KUBECONFIG` is set, it
    /// runs `kubectl config view` and uses the current context. There is no default server.
    #[must_use]
    pub fn from_environment() -> Self {
        Self { server: None, namespace: None, context: None, provider: None }
    }

    /// Sets the namespace. Lockers only share locks if they use the same one.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if Kubernetes doesn't allow a namespace to have this name.
    pub fn with_namespace(self, namespace: &str) -> Result<Self> {
        Ok(Self { namespace: Some(check_namespace(namespace)?), ..self })
    }

    /// Uses this context of the kubeconfig instead of the current one, even in a pod.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if `context` is empty, or if the target specifies a server.
    ///
    /// # Examples
    ///
    /// ```
    /// let target = lock_kube::Target::new("kube:jobs")?.with_context("prod")?;
    /// assert_eq!(target.to_string(), "kube:jobs?context=prod");
    /// # Ok::<(), lock_kube::Error>(())
    /// ```
    pub fn with_context(self, context: &str) -> Result<Self> {
        if self.server.is_some() {
            return Err(invalid("`context` cannot be used together with a server"));
        }
        if context.is_empty() {
            return Err(invalid("`context` is empty"));
        }
        Ok(Self { context: Some(context.to_owned()), ..self })
    }

    /// Gets the bearer token from `provider`. Connecting then requires an `https://` server.
    ///
    /// This replaces `token-file`, a pod's token, and the credentials in a kubeconfig. If the URL has a `cert`, that is
    /// still sent, and the API server prefers it to the token.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_kube::{CredentialProvider, Target};
    ///
    /// # async fn fetch_token() -> std::io::Result<String> { Ok(String::new()) }
    /// let target = Target::new("kube:https://api.example:6443/jobs?ca=ca.crt")?
    ///     .with_credential_provider(CredentialProvider::new(fetch_token));
    /// # Ok::<(), lock_kube::Error>(())
    /// ```
    #[must_use]
    pub fn with_credential_provider(self, provider: CredentialProvider) -> Self {
        Self { provider: Some(provider), ..self }
    }
}

impl FromStr for Target {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        let url: &str = url.trim_matches(is_wrapping);
        let rest: &str = match url.split_once(':') {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("kube") => rest.trim_start_matches('/'),
            _ if url.contains("://") => url,
            _ => return Err(invalid("it must start with `kube:`")),
        };
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        let location: &str = location.trim_end_matches('/');
        if location.contains("://") {
            return with_server(location, query);
        }
        if location.contains([':', '.', '/']) {
            return Err(invalid("a server must start with https:// or http://"));
        }
        if query_pairs(query).any(|(name, _)| !name.trim().eq_ignore_ascii_case("context")) {
            return Err(invalid("parameters other than `context` only work together with a server"));
        }
        let [context] = parse_query(query, ["context"]).map_err(|problem| invalid(&problem))?;
        let target = Self { context, ..Self::from_environment() };
        if location.is_empty() { Ok(target) } else { target.with_namespace(location) }
    }
}

lock_core::target_from_text!(Target, Target::new);

/// Parses a URL that specifies a server. The last segment of its path is the namespace.
fn with_server(location: &str, query: &str) -> Result<Target> {
    let mut endpoint = Endpoint::parse(location).map_err(invalid)?;
    let path: String = endpoint.path.clone();
    let (base, namespace) =
        path.rsplit_once('/').ok_or_else(|| invalid("the namespace is missing after the server"))?;
    endpoint.path = base.to_owned();
    if query_pairs(query).any(|(name, _)| name == "token") {
        return Err(invalid("it cannot contain a token, so pass `token-file` instead"));
    }
    let files = parse_query(query, FILES).map_err(|problem| invalid(&problem))?;
    for (name, file) in FILES.iter().zip(&files).filter(|(_, file)| file.is_some()) {
        if file.as_deref().is_some_and(is_secret) {
            return Err(invalid(&format!("`{name}` must be the path of a file")));
        }
        if !endpoint.is_tls {
            return Err(invalid(&format!("`{name}` requires https://")));
        }
    }
    let [ca, token_file, cert, key] = files;
    let server = Server { endpoint, ca, token_file, cert, key };
    if server.cert.is_some() != server.key.is_some() {
        return Err(invalid("`cert` and `key` must be used together"));
    }
    Target { server: Some(server), ..Target::from_environment() }.with_namespace(namespace)
}

/// Returns whether a token or a key was pasted where a path belongs.
fn is_secret(path: &str) -> bool {
    SECRET_PREFIXES.iter().any(|start| path.starts_with(start))
}

/// Checks that `name` is a DNS label, which also makes it safe to use in a request path.
pub(crate) fn check_namespace(name: &str) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=63).contains(&name.len()) && name.bytes().all(is_allowed) && name.trim_matches('-') == name {
        return Ok(name.to_owned());
    }
    let message = "invalid Kubernetes namespace: it must consist of 1 to 63 lowercase letters, digits and \
                         hyphens, and cannot start or end with a hyphen";
    Err(Error::new(ErrorKind::InvalidInput, message).without_effect())
}

/// The message never repeats the URL, in case a secret was pasted into it.
fn invalid(problem: &str) -> Error {
    let message = format!(
        "invalid Kubernetes URL: {problem}; expected kube:, kube:NAMESPACE or \
         kube:https://HOST:PORT/NAMESPACE?ca=FILE&token-file=FILE"
    );
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Formats the target as a URL.
impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace: &str = self.namespace.as_deref().unwrap_or_default();
        let Some(Server { endpoint, ca, token_file, cert, key }) = &self.server else {
            return write!(f, "kube:{namespace}{}", format_query([("context", &self.context)], ESCAPED));
        };
        let query: String = format_query(FILES.into_iter().zip([ca, token_file, cert, key]), ESCAPED);
        write!(f, "kube:{endpoint}/{namespace}{query}")
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Target").field(&format_args!("{self}")).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_accepted_as_they_are_pasted() {
        for (pasted, url) in [
            ("kube:", "kube:"),
            ("kube://", "kube:"),
            (" 'KUBE:jobs'\r\n", "kube:jobs"),
            ("kube:jobs?context=arn:aws:eks:r:1:cluster/a", "kube:jobs?context=arn:aws:eks:r:1:cluster/a"),
            ("kube:?context=me%40a b%26", "kube:?context=me@a%20b%26"),
            ("kube://jobs/", "kube:jobs"),
            ("http://127.0.0.1:8001/jobs", "kube:http://127.0.0.1:8001/jobs"),
            ("kube:HTTPS://[::1]:6443/jobs/?", "kube:https://[::1]:6443/jobs"),
            ("kube:https://host/k8s/clusters/c-1/jobs", "kube:https://host/k8s/clusters/c-1/jobs"),
            ("kube:https://host/a?token-file=t&ca=/a b%26", "kube:https://host/a?ca=/a%20b%26&token-file=t"),
            ("kube:https://host/a?cert=c&key=k", "kube:https://host/a?cert=c&key=k"),
        ] {
            let target: Target = pasted.parse().unwrap();
            assert_eq!(target.to_string(), url);
            assert_eq!(url.parse::<Target>().unwrap(), target);
        }
    }

    #[test]
    fn an_invalid_url_is_explained_and_not_repeated() {
        for (url, reason) in [
            ("", "must start with `kube:`"),
            ("secret", "must start with `kube:`"),
            ("redis://secret/a", "https:// or http://"),
            ("kube://secret:6443/jobs", "https:// or http://"),
            ("kube:Secret_secret", "lowercase letters"),
            ("kube:?context=", "is empty"),
            ("kube:?context=a&context=b", "more than once"),
            ("kube:-a", "hyphen"),
            ("kube:jobs?ca=secret", "together with a server"),
            ("kube:https://secret:6443/", "the namespace is missing"),
            ("kube:https://:6443/a", "the host is missing"),
            ("kube:https://host:secret/a", "the port must be"),
            ("kube:https://::1:6443/a", "brackets"),
            ("kube:https://me:secret@host/a", "username or password"),
            ("kube:https://a:1,https://b:1/a", "one server"),
            ("kube:https://host/a?token=secret", "`token-file`"),
            ("kube:https://host/a?token-file=eyJsecret", "the path of a file"),
            ("kube:https://host/a?token-file=sha256~secret", "the path of a file"),
            ("kube:https://host/a?secret", "name=value"),
            ("kube:https://host/a?a=secret", "the only parameters"),
            ("kube:https://host/a?ca=a&ca=b", "more than once"),
            ("kube:https://host/a?cert=a", "used together"),
            ("kube:http://host/a?token-file=a", "requires https://"),
        ] {
            let error = url.parse::<Target>().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{url}");
            let message = format!("{error:?}");
            assert!(message.contains(reason) && !message.contains("secret"), "{url}: {message}");
        }
    }
}
