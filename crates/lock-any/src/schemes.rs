//! URL schemes, and the error for an unsupported one.

use lock_core::{Error, ErrorKind};

/// One kind of URL.
pub(crate) struct Scheme {
    /// How its URLs start.
    pub(crate) start: &'static str,
    /// The Cargo feature that enables it.
    pub(crate) feature: &'static str,
    pub(crate) is_enabled: bool,
    /// Sample URLs for a program's help. Only servers have them.
    pub(crate) examples: &'static [&'static str],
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

/// Creates the error for a URL whose scheme is missing, unknown or disabled in this build.
pub(crate) fn unknown(schemes: &[Scheme], scheme: Option<&str>) -> Error {
    // The text before the first colon may be part of the credentials, so only quote it if it looks like a scheme.
    let is_valid_scheme = |text: &&str| text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    let scheme = scheme.filter(is_valid_scheme).unwrap_or_default();
    let known = schemes.iter().filter(|known| known.is_enabled).map(|known| known.start);
    let known = known.collect::<Vec<_>>().join(" or ");
    let missing =
        schemes.iter().find(|known| !known.is_enabled && known.start.split(':').next() == Some(scheme));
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
            format!("the URL has no scheme (for Redis, use redis://{host})")
        }
        (None, _) => format!("unknown URL scheme {scheme:?}"),
    };
    let known = if known.is_empty() { "none, because no backend was enabled".to_owned() } else { known };
    let message = format!("{message}; supported schemes: {known}");
    Error::new(ErrorKind::Unsupported, message).without_effect()
}
