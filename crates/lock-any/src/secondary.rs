//! The URL of a secondary lock, which can start with the protocol of another library.

use std::{fmt, str::FromStr};

use lock_core::{CredentialProvider, Error, Options, Result, Secondary};

use crate::{address::Address, protocol::Protocol};

/// A parsed URL for the secondary lock of [`also_locking`](lock_core::Locker::also_locking). Parsing doesn't connect to
/// anything.
///
/// | URL | Shares locks with | A lock's name is |
/// |---|---|---|
/// | `plain+redis://…`, `plain+redlock:…` | clients that use `SET NX PX`, such as rslock and redis-py | the Redis key |
/// | `mutex+etcd:…` | `etcdctl lock` | its lock name |
/// | `curator+zk://…` | Curator's `InterProcessMutex` | the path |
/// | `kazoo+zk://…` | kazoo's `Lock` | the path |
/// | `advisory+postgres://…` | `pg_advisory_lock` | `42`, `7,42`, `hashtext:TEXT` or `hashtextextended:TEXT` |
/// | any [`Address`] | this library's clients that use the same prefix | the key |
///
/// The text after the protocol is an [`Address`]. Neither `Debug` nor `Display` shows its password.
///
/// With a wrong server, protocol or name, both sides can hold the lock without any error. `docs/switching.md` in the
/// repository shows how to check for that.
///
/// # Examples
///
/// ```no_run
/// use lock_any::{Address, AnyLocker, Options, SecondaryAddress};
///
/// # async fn example() -> lock_any::Result<()> {
/// let locks = Address::new("redis://10.0.0.1")?.connect(Options::default()).await?;
/// let python = SecondaryAddress::new("plain+redis://10.0.0.1")?.connect(Options::default()).await?;
/// let locks: AnyLocker = locks.also_locking(python.with_names(|key| format!("locks:{key}"))).into();
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct SecondaryAddress {
    protocol: Option<Protocol>,
    address: Address,
}

impl SecondaryAddress {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// The same as for [`Address::new`]. Also returns [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if the
    /// protocol belongs to another backend or follows the scheme, and
    /// [`Unsupported`](lock_core::ErrorKind::Unsupported) if it is unknown.
    pub fn new(text: &str) -> Result<Self> {
        Self::parse(text, Address::new)
    }

    /// Parses a URL and adds `password` to it.
    ///
    /// # Errors
    ///
    /// The same as for [`new`](Self::new) and [`Address::with_password`].
    pub fn with_password(text: &str, password: &str) -> Result<Self> {
        Self::parse(text, |url| Address::with_password(url, password))
    }

    /// Parses a URL, and gets the password from `provider` for each new connection.
    ///
    /// # Errors
    ///
    /// The same as for [`new`](Self::new) and [`Address::with_credential_provider`].
    pub fn with_credential_provider(text: &str, provider: CredentialProvider) -> Result<Self> {
        Self::parse(text, |url| Address::with_credential_provider(url, provider))
    }

    fn parse(text: &str, parse_address: impl FnOnce(&str) -> Result<Address>) -> Result<Self> {
        let (protocol, url) = Protocol::split(text)?;
        parse_address(&url).and_then(|address| {
            protocol.map_or(Ok(()), |protocol| protocol.check_backend(&address.to_string()))?;
            Ok(Self { protocol, address })
        })
    }

    /// Returns the address, unless the URL has the protocol of another library.
    // For `lockctl`: it may change with any version.
    #[doc(hidden)]
    #[must_use]
    pub fn ordinary(&self) -> Option<&Address> {
        self.protocol.is_none().then_some(&self.address)
    }

    /// Connects to the servers. For a URL without a protocol, `options` must have the prefix that the other clients
    /// use. With a protocol, no prefix is added to the names, so pass the options of the primary locker.
    ///
    /// # Errors
    ///
    /// The same as for [`Address::connect`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    #[allow(unreachable_code, unused_variables, reason = "a build may have no backend")]
    pub async fn connect(self, options: Options) -> Result<Secondary> {
        match (self.protocol, self.address) {
            (None, address) => address.connect(options).await.map(Secondary::new),
            #[cfg(feature = "setnx")]
            (Some(Protocol::Plain), Address::Redis(target)) => lock_setnx::secondary(target, options).await,
            #[cfg(feature = "redlock")]
            (Some(Protocol::Plain), Address::Redlock(targets)) => {
                lock_redlock::secondary(targets, options).await
            }
            #[cfg(feature = "etcd")]
            (Some(Protocol::Mutex), Address::Etcd(target)) => lock_etcd::secondary(target, options).await,
            #[cfg(feature = "zk")]
            (Some(Protocol::Curator), Address::Zk(target)) => {
                lock_zk::secondary(target, lock_zk::Protocol::Curator, options).await
            }
            #[cfg(feature = "zk")]
            (Some(Protocol::Kazoo), Address::Zk(target)) => {
                lock_zk::secondary(target, lock_zk::Protocol::Kazoo, options).await
            }
            #[cfg(feature = "postgres")]
            (Some(Protocol::Advisory), Address::Postgres(target)) => {
                lock_postgres::secondary(target, options).await
            }
            (Some(protocol), _) => Err(protocol.wrong_backend()),
        }
    }
}

/// Formats the URL without its credentials. The result can be parsed again.
impl fmt::Display for SecondaryAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(protocol) = self.protocol {
            write!(f, "{}+", protocol.name())?;
        }
        self.address.fmt(f)
    }
}

impl FromStr for SecondaryAddress {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::new(text)
    }
}

#[cfg(all(
    test,
    feature = "setnx",
    feature = "redlock",
    feature = "etcd",
    feature = "zk",
    feature = "postgres"
))]
mod tests {
    use super::*;

    const URLS: [(&str, &str); 10] = [
        (" 'PLAIN+Redis://:hush+plain@a'\n", "plain+redis://a:6379"),
        ("plain+unix:///run/redis.sock?pass=hush", "plain+unix:///run/redis.sock"),
        ("plain+redlock:redis://a,redis://:hush@b", "plain+redlock:redis://a:6379,redis://b:6379"),
        ("mutex+etcd:http://ann:hush@a:1", "mutex+etcd:http://a:1"),
        ("curator+zookeeper://ann:hush@a", "curator+zk://a"),
        ("kazoo+zk://a/shop", "kazoo+zk://a/shop"),
        ("\"advisory+host=a dbname=shop password='hush'\"", "advisory+postgres://a:5432/shop"),
        ("advisory+jdbc:postgresql://a/shop", "advisory+postgres://a:5432/shop"),
        ("postgresql+psycopg://a/shop", "postgres://a:5432/shop"),
        ("host=a dbname=shop password=hush+plain+:", "postgres://a:5432/shop"),
    ];

    #[test]
    fn pasted_urls_are_displayed_without_secrets() {
        for (input, expected) in URLS {
            let address = SecondaryAddress::new(input).expect(input);
            assert_eq!(address.to_string(), expected);
            assert_eq!(SecondaryAddress::new(expected).unwrap().to_string(), expected);
            assert!(!format!("{address:?}").contains("hush"), "{address:?}");
        }
    }

    #[test]
    fn wrong_protocols_are_explained() {
        for (input, cause) in [
            ("plain+zk://ann:hush@a", "does not work with this backend"),
            ("redisson+redis://:hush@a", "Redisson"),
            ("plian+redis://:hush@a", "unknown protocol"),
            ("postgres+advisroy://ann:hush@a", "unknown protocol"),
            ("postgres+advisory://ann:hush@a", "before the scheme"),
            ("jdbc:postgresql+advisory://a", "before the scheme"),
            ("redis+plain://:hush@a", "before the scheme"),
            ("curator+kazoo+zk://a", "before the scheme"),
            ("kazoo://a", "before the scheme"),
        ] {
            let error = SecondaryAddress::new(input).expect_err(input).to_string();
            assert!(error.contains(cause) && !error.contains("hush"), "{input}: {error}");
        }
    }

    #[test]
    fn damaged_url_is_never_both_foreign_and_ordinary() {
        let mut seed: u64 = 65;
        let mut below = |limit: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from(seed >> 33).unwrap() % limit
        };
        for _ in 0..2000 {
            let mut url = URLS[below(URLS.len())].0.to_owned();
            let at = below(15);
            url.replace_range(at..at + below(3), ["", "+", ":", "İ", "'", " ", "plain+"][below(7)]);
            if let Ok(address) = SecondaryAddress::new(&url) {
                assert_eq!(address.ordinary().is_some(), Address::new(&url).is_ok(), "{url}");
            }
        }
    }
}
