//! The lock protocols of other libraries, such as the `plain` in `plain+redis://`.

use lock_core::{__private::is_wrapping, Error, ErrorKind, Result};

use crate::credentials::invalid_input;

const SUPPORTED: &str =
    "use plain+redis://, plain+redlock:, mutex+etcd:, curator+zk://, kazoo+zk:// or advisory+postgres://";

#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    Plain,
    Mutex,
    Curator,
    Kazoo,
    Advisory,
}

impl Protocol {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Mutex => "mutex",
            Self::Curator => "curator",
            Self::Kazoo => "kazoo",
            Self::Advisory => "advisory",
        }
    }

    fn named(name: &str) -> Option<Self> {
        let all = [Self::Plain, Self::Mutex, Self::Curator, Self::Kazoo, Self::Advisory];
        all.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name))
    }

    /// Splits off the protocol. The URL keeps its quotes, because the last one may belong to a PostgreSQL value.
    pub(crate) fn split(text: &str) -> Result<(Option<Self>, String)> {
        let (quotes, unquoted) = text.split_at(text.len() - text.trim_start_matches(is_wrapping).len());
        let (name, rest) = unquoted.split_once('+').unwrap_or_default();
        let protocol = Self::named(name);
        let url = if protocol.is_some() { format!("{quotes}{rest}") } else { text.to_owned() };
        if let Some(name) = Self::find(&url)?.map(Self::name) {
            let message = format!("the protocol {name} must come first, before the scheme; {SUPPORTED}");
            return Err(invalid_input(&message));
        }
        let is_known = match scheme(&url).split_once('+') {
            // SQLAlchemy puts its driver here, such as psycopg, asyncpg or pygresql. The parser ignores any word.
            Some(("postgres" | "postgresql", driver)) => driver.contains("pg") || driver.starts_with("py"),
            Some((first, _)) => matches!(first, "redis" | "rediss" | "valkey" | "valkeys"),
            None => true,
        };
        if is_known {
            Ok((protocol, url))
        } else {
            Err(unsupported(format!("unknown protocol in the URL; {SUPPORTED}")))
        }
    }

    /// Returns a protocol that appears anywhere in the scheme of `url`.
    pub(crate) fn find(url: &str) -> Result<Option<Self>> {
        let scheme = scheme(url);
        if scheme.contains("redisson") {
            let message = "Redisson's locks are not supported, and plain+redis:// does not work with them; stop \
                           the Redisson clients before you switch";
            return Err(unsupported(message.to_owned()));
        }
        Ok(scheme.split('+').find_map(Self::named))
    }

    /// `display_url` is the canonical form of the URL.
    pub(crate) fn check_backend(self, display_url: &str) -> Result<()> {
        let schemes: &[&str] = match self {
            Self::Plain => &["redis", "unix", "redlock"],
            Self::Mutex => &["etcd"],
            Self::Curator | Self::Kazoo => &["zk"],
            Self::Advisory => &["postgres"],
        };
        if schemes.iter().any(|scheme| display_url.starts_with(scheme)) {
            Ok(())
        } else {
            Err(self.wrong_backend())
        }
    }

    pub(crate) fn wrong_backend(self) -> Error {
        invalid_input(&format!("the protocol {} does not work with this backend; {SUPPORTED}", self.name()))
    }
}

/// Returns the scheme in lowercase, or the first key of a PostgreSQL connection string.
fn scheme(url: &str) -> String {
    let url = url.trim_start_matches(is_wrapping).to_ascii_lowercase();
    url.trim_start_matches("jdbc:").split([':', '=']).next().unwrap_or_default().to_owned()
}

fn unsupported(message: String) -> Error {
    Error::new(ErrorKind::Unsupported, message).without_effect()
}
