//! URL schemes, and the error for an unsupported one.

use lock_core::{Error, ErrorKind};

/// One kind of URL.
struct Scheme {
    /// How its URLs start.
    start: &'static str,
    /// The Cargo feature that enables it.
    feature: &'static str,
    is_enabled: bool,
    /// Sample URLs for a program's help. Only servers have them.
    examples: &'static [&'static str],
}

macro_rules! scheme {
    ($start:literal, $feature:literal, $examples:expr) => {
        Scheme { start: $start, feature: $feature, is_enabled: cfg!(feature = $feature), examples: $examples }
    };
}

/// Every kind of URL, for error messages and for the help of `lockctl`.
const SCHEMES: &[Scheme] = &[
    scheme!(
        "redis://",
        "setnx",
        if cfg!(any(feature = "tls", feature = "tls-no-provider")) {
            &["redis://HOST", "rediss://HOST (TLS)"]
        } else {
            &["redis://HOST"]
        }
    ),
    scheme!("redis+sentinel://", "sentinel", &["redis+sentinel://A,B,C/NAME"]),
    scheme!("redis+cluster://", "cluster", &["redis+cluster://A,B,C"]),
    scheme!("redlock:", "redlock", &["redlock:redis://A,redis://B,redis://C"]),
    scheme!("etcd:", "etcd", &["etcd:http://HOST:2379"]),
    scheme!("zk://", "zk", &["zk://HOST"]),
    scheme!("postgres://", "postgres", &["postgres://USER@HOST/DATABASE"]),
    scheme!("mysql://", "mysql", &["mysql://USER@HOST/DATABASE"]),
    scheme!("kube:", "kube", &["kube:[NAMESPACE]"]),
    scheme!("s3://", "s3", &["s3://BUCKET/PATH"]),
    scheme!("file:/", "file", &[]),
    scheme!("local:", "local", &[]),
];

/// Returns sample URLs for all server backends that this program was built with.
// For the help of `lockctl`: it may change with any version.
#[doc(hidden)]
pub fn server_examples() -> impl Iterator<Item = &'static str> {
    SCHEMES.iter().filter(|scheme| scheme.is_enabled).flat_map(|scheme| scheme.examples).copied()
}

/// Returns whether `text` is meant for PostgreSQL: a URL with one of its schemes, or `key=value` pairs.
pub(crate) fn is_postgres(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let scheme = text.trim_start_matches("jdbc:").split([':', '+']).next().unwrap_or_default();
    let is_key = |key: &str| key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c.is_whitespace());
    // `NAME=redis://host` is a line from an environment file.
    let is_url = |value: &str| value.split_once("://").is_some_and(|(scheme, _)| !scheme.contains('='));
    matches!(scheme, "postgres" | "postgresql") && text.contains(':')
        || text.split_once('=').is_some_and(|(key, value)| is_key(key) && !is_url(value))
}

/// Creates the error for a URL whose scheme is missing, unknown or disabled in this build. `rest` follows the colon.
pub(crate) fn unknown(scheme: Option<&str>, rest: &str) -> Error {
    // The text before the first colon may be part of the credentials, so only quote it if it looks like a scheme.
    let is_valid_scheme = |text: &&str| text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    let scheme = scheme.filter(is_valid_scheme).unwrap_or_default();
    let known = SCHEMES.iter().filter(|known| known.is_enabled).map(|known| known.start);
    let known = known.collect::<Vec<_>>().join(" or ");
    let missing =
        SCHEMES.iter().find(|known| !known.is_enabled && known.start.split(':').next() == Some(scheme));
    let message = match (missing, scheme) {
        (Some(Scheme { start, feature, .. }), _) => {
            format!(
                "this program was built without support for {start} URLs; enable the `{feature}` feature \
                 of lock-any or lockctl"
            )
        }
        (None, "") => "the URL has no scheme".to_owned(),
        (None, "http" | "https") => {
            "an etcd URL must start with etcd:, as in etcd:http://host:2379, and the URL of a Kubernetes API \
             server with kube:"
                .to_owned()
        }
        (None, host) if host.contains('.') || host == "localhost" => {
            let port = rest.parse::<u16>().map(|port| format!(":{port}")).unwrap_or_default();
            format!("the URL has no scheme (for Redis, use redis://{host}{port})")
        }
        (None, _) => format!("unknown URL scheme {scheme:?}"),
    };
    let known = if known.is_empty() { "none, because no backend was enabled".to_owned() } else { known };
    let message = format!("{message}; supported schemes: {known}");
    Error::new(ErrorKind::Unsupported, message).without_effect()
}
