//! Parses the URLs of all backends, and connects to the backend that a URL selects.

use std::{fmt, str::FromStr};

use lock_core::{AnyLocker, Error, ErrorKind, Options, Result, backend::is_wrapping};

use crate::schemes::{self, Scheme};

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
        if cfg!(feature = "tls") { &["redis://HOST", "rediss://HOST (TLS)"] } else { &["redis://HOST"] }
    ),
    scheme!("redlock:", "redlock", &["redlock:redis://A,redis://B,redis://C"]),
    scheme!("etcd:", "etcd", &["etcd:http://HOST:2379"]),
    scheme!("zk://", "zk", &["zk://HOST"]),
    scheme!("postgres://", "postgres", &["postgres://USER@HOST/DATABASE"]),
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

/// A parsed URL that selects a backend, its servers and the credentials. Parsing doesn't connect to anything.
///
/// | URL | Backend |
/// |---|---|
/// | `redis://[user:password@]host[:port][/database]`, `rediss://…` over TLS, `unix:///path` | a single Redis server |
/// | `redlock:redis://a,redis://b,redis://c` | Redlock, on independent Redis servers |
/// | `etcd:http://[user:password@]a:2379,http://b:2379` | etcd |
/// | `zk://[user:password@]a[:port],b/chroot` | ZooKeeper |
/// | `postgres://[user[:password]@]host[:port]/database[?schema=name]`, or `host=… dbname=…` | PostgreSQL |
/// | `kube:`, `kube:namespace`, or `kube:https://host:6443/namespace?ca=FILE&token-file=FILE` | Kubernetes Leases |
/// | `s3://[access-key-id:secret@]bucket[/path][?region=name&endpoint=URL]` | S3 and compatible object stores |
/// | `file:/directory` | files, for the processes of this machine |
/// | `local:` | memory, for the tasks of this process |
///
/// Whitespace and quotes around the URL are ignored, and the scheme is case-insensitive. Credentials go before the
/// first server and apply to all servers, except with Redlock, where each server has its own. A password can contain
/// any character, but a `%` that is followed by two hexadecimal digits must be written as `%25`. Neither `Debug` nor
/// `Display` shows the password.
///
/// For PostgreSQL, both connection string formats of libpq work, and so do its environment variables, such as
/// `PGPASSWORD`. See `docs/postgres-connections.md` in the repository.
///
/// A `kube:` URL has no password. For `s3://`, the password is the secret access key, and without one the credentials
/// come from the environment. The crates `lock-kube` and `lock-object` describe these URLs.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "setnx")] {
/// use lock_any::Address;
///
/// let address: Address = " 'REDIS://ann:secret@10.0.0.1'\n".parse().unwrap();
/// assert_eq!(address.to_string(), "redis://10.0.0.1:6379");
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(
    clippy::large_enum_variant,
    reason = "an application has few addresses, and the variants differ in size with some features"
)]
pub enum Address {
    /// A single Redis server.
    #[cfg(feature = "setnx")]
    Redis(lock_setnx::Target),
    /// Independent Redis servers, for Redlock.
    #[cfg(feature = "redlock")]
    Redlock(Vec<lock_redlock::Target>),
    /// An etcd cluster.
    #[cfg(feature = "etcd")]
    Etcd(lock_etcd::Target),
    /// A ZooKeeper ensemble.
    #[cfg(feature = "zk")]
    Zk(lock_zk::Target),
    /// A PostgreSQL database.
    #[cfg(feature = "postgres")]
    Postgres(lock_postgres::Target),
    /// A local directory, for locks between the processes of this machine.
    #[cfg(feature = "file")]
    File(std::path::PathBuf),
    /// In-process locks. Each call to [`connect`](Self::connect) creates a separate set of locks.
    #[cfg(feature = "local")]
    Local,
    /// A namespace of a Kubernetes cluster.
    #[cfg(feature = "kube")]
    Kube(lock_kube::Target),
    /// A path in a bucket of S3 or a compatible object store.
    #[cfg(feature = "s3")]
    S3(lock_object::Target),
}

impl Address {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the URL is malformed. [`ErrorKind::Unsupported`] if the scheme is missing or
    /// unknown, or if the Cargo feature for its backend is not enabled.
    pub fn new(text: &str) -> Result<Self> {
        Self::parse(text, None)
    }

    /// Parses a URL and adds `password` to it, so that you can store the password separately. With Redlock, all servers
    /// get this password.
    ///
    /// # Errors
    ///
    /// The same as for [`new`](Self::new). Also returns [`ErrorKind::InvalidInput`] if the URL already has a password,
    /// or if it has no username and the backend requires one.
    pub fn with_password(text: &str, password: &str) -> Result<Self> {
        Self::parse(text, Some(password))
    }

    fn parse(input: &str, password: Option<&str>) -> Result<Self> {
        let text = input.trim_matches(is_wrapping);
        if schemes::is_postgres(text) {
            #[cfg(feature = "postgres")]
            return lock_postgres::Target::from_address(input, password).map(Self::Postgres);
            #[cfg(not(feature = "postgres"))]
            return Err(schemes::unknown(SCHEMES, Some("postgres")));
        }
        let address = Self::parse_url(text, password)?;
        // In `zk://host?password=secret`, the password would become part of the host name, which messages show.
        let displayed = address.to_string().to_ascii_lowercase();
        if !displayed.starts_with("file:")
            && ["password=", "pass=", "pwd="].iter().any(|key| displayed.contains(key))
        {
            return Err(invalid_input(
                "the password is in the wrong place; put it before the host, as in user:password@host",
            ));
        }
        Ok(address)
    }

    #[allow(unused_variables, reason = "the in-process backend doesn't use a password")]
    fn parse_url(text: &str, password: Option<&str>) -> Result<Self> {
        let Some((scheme, rest)) = text.split_once(':') else { return Err(schemes::unknown(SCHEMES, None)) };
        let scheme = scheme.to_ascii_lowercase();
        match &*scheme {
            #[cfg(feature = "setnx")]
            "redis" | "rediss" | "valkey" | "valkeys" | "unix" | "redis+unix" | "valkey+unix" => {
                if rest.contains("://") {
                    return Err(invalid_input(
                        "expected one Redis URL, but got a list of URLs; for Redlock on independent servers, \
                         use redlock:redis://a,redis://b,redis://c",
                    ));
                }
                Ok(Self::Redis((&with_optional_password(text, password)?).try_into()?))
            }
            #[cfg(feature = "redlock")]
            "redlock" => {
                let servers = split_redis_urls(rest)?
                    .into_iter()
                    .map(|server| (&with_optional_password(server, password)?).try_into());
                Ok(Self::Redlock(servers.collect::<Result<_>>()?))
            }
            #[cfg(feature = "etcd")]
            "etcd" => {
                let (credentials, endpoints) =
                    crate::credentials::split_credentials(rest.trim_start_matches('/'), password)?;
                let target = lock_etcd::Target::new([endpoints])?;
                Ok(Self::Etcd(match credentials {
                    Some(credentials) => target.with_user(credentials.user, credentials.password),
                    None => target,
                }))
            }
            #[cfg(feature = "zk")]
            "zk" | "zookeeper" => {
                let (credentials, servers) =
                    crate::credentials::split_credentials(rest.trim_start_matches('/'), password)?;
                let target = lock_zk::Target::new(&servers)?;
                Ok(Self::Zk(match credentials {
                    Some(credentials) => target.with_digest(&credentials.user, &credentials.password),
                    None => target,
                }))
            }
            #[cfg(feature = "kube")]
            "kube" if password.is_some() => Err(invalid_input(
                "Kubernetes doesn't use a password; remove it, and pass a token with token-file= in the URL",
            )),
            #[cfg(feature = "kube")]
            "kube" => text.parse().map(Self::Kube),
            #[cfg(feature = "s3")]
            "s3" => parse_s3_url(text, password).map(Self::S3),
            #[cfg(feature = "file")]
            "file" if password.is_some() => Err(invalid_input("file locks don't use a password; remove it")),
            #[cfg(feature = "file")]
            "file" => parse_directory(rest).map(Self::File),
            #[cfg(feature = "local")]
            "local" if rest.is_empty() => Ok(Self::Local),
            #[cfg(feature = "local")]
            "local" => Err(invalid_input(
                "the URL local: takes no host or path, because its locks exist only in this process",
            )),
            _ => Err(schemes::unknown(SCHEMES, Some(&scheme))),
        }
    }

    /// Connects to the servers. See each backend's crate for its defaults and for how it uses the options.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: the options are invalid. Nothing was sent.
    /// - [`ErrorKind::Unavailable`]: no server responded within the request timeout.
    /// - [`ErrorKind::Auth`]: the credentials are missing or wrong.
    /// - [`ErrorKind::UnsafeConfig`]: the server configuration would break a guarantee.
    /// - [`ErrorKind::Unexpected`]: the server is not the product that the URL specifies.
    /// - [`ErrorKind::Closed`]: not called within a tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect(self, options: Options) -> Result<AnyLocker> {
        options.check()?;
        match self {
            #[cfg(feature = "setnx")]
            Self::Redis(target) => Ok(lock_setnx::SetnxLocker::connect(target, options).await?.into()),
            #[cfg(feature = "redlock")]
            Self::Redlock(targets) => {
                Ok(lock_redlock::RedlockLocker::connect(targets, options).await?.into())
            }
            #[cfg(feature = "etcd")]
            Self::Etcd(target) => Ok(lock_etcd::EtcdLocker::connect(target, options).await?.into()),
            #[cfg(feature = "zk")]
            Self::Zk(target) => Ok(lock_zk::ZkLocker::connect(target, options).await?.into()),
            #[cfg(feature = "postgres")]
            Self::Postgres(target) => {
                Ok(lock_postgres::PostgresLocker::connect(target, options).await?.into())
            }
            #[cfg(feature = "kube")]
            Self::Kube(target) => Ok(lock_kube::KubeLocker::connect(target, options).await?.into()),
            #[cfg(feature = "s3")]
            Self::S3(target) => Ok(lock_object::ObjectLocker::connect(target, options).await?.into()),
            #[cfg(feature = "file")]
            Self::File(directory) => Ok(lock_file::FileLocker::open_with(directory, &options)?.into()),
            #[cfg(feature = "local")]
            Self::Local => Ok(lock_local::LocalLocker::new().into()),
        }
    }

    /// Like [`connect`](Self::connect), but also returns where the locks are stored. Unlike `Display`, that includes
    /// what the URL leaves to the environment. It contains no credentials.
    // For `lockctl --verbose`: it may change with any version.
    #[doc(hidden)]
    pub async fn connect_and_locate(self, options: Options) -> Result<(AnyLocker, String)> {
        let location = match &self {
            #[cfg(feature = "kube")]
            Self::Kube(target) => {
                let locks = lock_kube::KubeLocker::connect(target.clone(), options).await?;
                return Ok((locks.clone().into(), locks.location().to_owned()));
            }
            #[cfg(feature = "s3")]
            Self::S3(target) => target.location()?,
            #[cfg(feature = "postgres")]
            Self::Postgres(target) => target.location(),
            #[allow(unreachable_patterns, reason = "a build may have no other backend")]
            other => other.to_string(),
        };
        Ok((self.connect(options).await?, location))
    }
}

/// Formats the URL without its credentials. The result can be parsed again.
impl fmt::Display for Address {
    #[allow(unused_variables, reason = "without any feature there is nothing to write")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            #[cfg(feature = "setnx")]
            Self::Redis(ref target) => f.write_str(&target.address()),
            #[cfg(feature = "redlock")]
            Self::Redlock(ref targets) => {
                let servers: Vec<_> = targets.iter().map(lock_redlock::Target::address).collect();
                write!(f, "redlock:{}", servers.join(","))
            }
            #[cfg(feature = "etcd")]
            Self::Etcd(ref target) => write!(f, "etcd:{}", target.endpoints().join(",")),
            #[cfg(feature = "zk")]
            Self::Zk(ref target) => write!(f, "zk://{}", target.addresses()),
            #[cfg(feature = "postgres")]
            Self::Postgres(ref target) => f.write_str(&target.address()),
            #[cfg(feature = "kube")]
            Self::Kube(ref target) => write!(f, "{target}"),
            #[cfg(feature = "s3")]
            Self::S3(ref target) => write!(f, "{target}"),
            #[cfg(feature = "file")]
            Self::File(ref directory) => {
                f.write_str("file:")?;
                directory.as_os_str().as_encoded_bytes().utf8_chunks().try_for_each(|chunk| {
                    f.write_str(&chunk.valid().replace('%', "%25"))?;
                    chunk.invalid().iter().try_for_each(|byte| write!(f, "%{byte:02X}"))
                })
            }
            #[cfg(feature = "local")]
            Self::Local => f.write_str("local:"),
        }
    }
}

/// Parses the path of a `file:` URL, with or without a leading `//`.
///
/// Relative paths are rejected, because processes with different working directories wouldn't share the same locks.
#[cfg(feature = "file")]
fn parse_directory(text: &str) -> Result<std::path::PathBuf> {
    use std::{ffi::OsString, os::unix::ffi::OsStringExt, path::PathBuf};

    let path = text.strip_prefix("//localhost").or(text.strip_prefix("//"));
    let path = path.filter(|path| path.starts_with('/')).unwrap_or(text);
    if !path.starts_with('/') || path.starts_with("//") {
        return Err(invalid_input(
            "a file: URL requires the absolute path of a local directory, as in file:/run/lock/billing",
        ));
    }
    // Earlier versions didn't decode a name such as `my%20jobs`. If they created that directory, their locks are in it.
    let literal = PathBuf::from(path);
    let decoded = || OsString::from_vec(percent_encoding::percent_decode_str(path).collect()).into();
    Ok(if literal.is_dir() { literal } else { decoded() })
}

/// Parses an `s3://` URL. A separate password is the secret for the access key ID in the URL.
#[cfg(feature = "s3")]
fn parse_s3_url(url: &str, password: Option<&str>) -> Result<lock_object::Target> {
    let Some(password) = password else { return lock_object::Target::new(url) };
    if !url.contains("://") || !url.contains('@') {
        return Err(invalid_input(
            "a secret access key was given, but the URL has no access key ID; write it as \
             s3://ACCESS_KEY_ID@bucket",
        ));
    }
    lock_object::Target::new(&crate::credentials::insert_password(url, password)?)
}

#[cfg(any(feature = "setnx", feature = "redlock"))]
fn with_optional_password(address: &str, password: Option<&str>) -> Result<String> {
    password.map_or_else(
        || Ok(address.to_owned()),
        |password| crate::credentials::insert_password(address, password),
    )
}

/// Splits a list at the start of each URL. It can't be split at commas, because a password can contain one.
#[cfg(feature = "redlock")]
fn split_redis_urls(list: &str) -> Result<Vec<&str>> {
    let is_separator = |c: char| is_wrapping(c) || matches!(c, ',' | ';');
    let starts =
        list.match_indices("://").map(|(at, _)| list[..at].trim_end_matches(|c| !is_separator(c)).len());
    let starts: Vec<_> = starts.collect();
    let ends = starts.iter().skip(1).copied().chain([list.len()]);
    let servers: Vec<_> =
        starts.iter().zip(ends).map(|(start, end)| list[*start..end].trim_matches(is_separator)).collect();
    let starts_with_url = starts.first().is_some_and(|first| list[..*first].chars().all(is_separator));
    let is_single_server =
        |server: &&str| !server.rsplit('@').next().unwrap_or_default().contains(is_separator);
    if !starts_with_url || !servers.iter().all(is_single_server) {
        return Err(invalid_input(
            "each Redlock server needs a complete URL, as in redlock:redis://a,redis://b,redis://c",
        ));
    }
    Ok(servers)
}

#[allow(dead_code, reason = "some backends do all of their own validation")]
fn invalid_input(message: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

impl FromStr for Address {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::new(text)
    }
}

lock_core::target_from_text!(Address, Self::new);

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

    #[test]
    fn pasted_urls_are_parsed_and_normalized() {
        for (input, expected) in [
            ("redis://a", "redis://a:6379"),
            ("\"Redis://ann:secret@ss/word@a:1/2\"\r\n", "redis://a:1/2"),
            ("redis://ann:secret@[::1]", "redis://[::1]:6379"),
            ("unix:///run/redis.sock", "unix:///run/redis.sock"),
            ("unix:///run/a%20b%3f.sock?db=2&pass=secret", "unix:///run/a%20b%3F.sock?db=2"),
            (
                "redlock:redis://a,redis://:secret,y@b:2, redis://c",
                "redlock:redis://a:6379,redis://b:2,redis://c:6379",
            ),
            (
                "redlock: redis://a;\n redis://b redis://c\n",
                "redlock:redis://a:6379,redis://b:6379,redis://c:6379",
            ),
            ("redlock:redis://a,\u{a0}redis://b", "redlock:redis://a:6379,redis://b:6379"),
            ("etcd:http://a:1,b:2", "etcd:http://a:1,b:2"),
            ("ETCD://ann:secret@a:2379", "etcd:a:2379"),
            ("zk://a,b:1/shop", "zk://a,b:1/shop"),
            ("'zk:a'", "zk://a"),
            ("zookeeper://ann:secret@a", "zk://a"),
            ("postgres://a/shop", "postgres://a:5432/shop"),
            ("\"host=a dbname=shop password='a: secret'\"\n", "postgres://a:5432/shop"),
            ("postgresql+psycopg://ann:secret@a/shop?application_name=me@b", "postgres://a:5432/shop"),
            ("jdbc:postgresql://a/shop?password=secret", "postgres://a:5432/shop"),
            ("postgres://ann:p@secret/word@a", "postgres://a:5432"),
            (
                "PostgreSQL://ann:secret/c%r,@t@a:1,b:2/shop?schema=locks",
                "postgres://a:1,b:2/shop?schema=locks",
            ),
        ] {
            let address = Address::new(input).unwrap_or_else(|error| panic!("{input}: {error}"));
            assert_eq!(address.to_string(), expected);
            assert!(!format!("{address:?}").contains("secret"), "{address:?}");
            assert_eq!(
                Address::new(expected).unwrap().to_string(),
                expected,
                "the displayed URL must round-trip"
            );
        }
    }

    #[test]
    #[cfg(feature = "tls")]
    fn display_preserves_tls() {
        for (input, expected) in [
            ("rediss://ann:secret@a/2", "rediss://a:6379/2"),
            ("rediss://a/#insecure", "rediss://a:6379#insecure"),
            ("redlock:rediss://a,redis://b/1", "redlock:rediss://a:6379,redis://b:6379/1"),
        ] {
            assert_eq!(Address::new(input).unwrap().to_string(), expected);
            assert_eq!(
                Address::new(expected).unwrap().to_string(),
                expected,
                "the displayed URL must round-trip"
            );
        }
    }

    #[test]
    fn errors_state_the_cause_without_leaking_the_password() {
        for (input, cause) in [
            (" ", "has no scheme"),
            ("secret", "has no scheme"),
            ("secret@host:6379", "has no scheme"),
            ("10.0.0.1:6379", "redis://"),
            ("mysql://ann:secret@a", "unknown URL scheme \"mysql\""),
            ("mysql://a", "redis:// or redlock: or etcd: or zk:// or postgres://"),
            ("http://ann:secret@a:2379", "etcd:http://"),
            ("redis://ann:secret@a:x", "the port must be"),
            ("redis://:secret@a,redis://:secret@b", "redlock:redis://a,redis://b,redis://c"),
            ("redlock:redis://:secret@a,b,c", "a complete URL"),
            ("redlock:a,redis://b", "a complete URL"),
            ("redlock:", "a complete URL"),
            ("etcd:http://ann:secret@a", "2379"),
            ("etcd:", "no endpoint"),
            ("zk://ann:secret@a:0", "a port"),
            ("postgres://ann:secret@a:x/shop", "a numeric port"),
            ("Host=a;Username=ann;Password=secret", ".NET format"),
            ("User ID=ann;Password=secret;Host=a", ".NET format"),
            ("secret==", "unknown parameter"),
            ("LOCKS=redis://:secret@a", "has no scheme"),
            ("a:6379,password=secret", "unknown URL scheme"),
            ("zk://ann:secret", "a port"),
            ("zk://a?password=secret", "wrong place"),
            ("redis://a&password=secret", "wrong place"),
            ("unix:///run/redis.sock&pass=secret", "wrong place"),
            ("zk://ann:secret@a,ann:secret@b", "more than once"),
        ] {
            let error = Address::new(input).err().unwrap_or_else(|| panic!("{input} was accepted"));
            assert!(error.to_string().contains(cause), "{input}: {error}");
            assert!(!format!("{error:?}").contains("secret"), "{error:?}");
        }
    }

    #[test]
    fn a_separate_password_is_accepted_only_if_the_connection_string_has_none() {
        for text in ["postgres://a/shop", "postgres://ann:@a/shop", "host=a user=ann"] {
            assert!(Address::with_password(text, "secret").is_ok(), "{text}");
        }
        for text in ["postgres://ann:one@a", "postgres://a?password=one", "host=a password=one"] {
            let error = Address::with_password(text, "secret").unwrap_err();
            assert!(error.to_string().contains("two passwords"), "{text}: {error}");
        }
    }

    #[test]
    #[cfg(all(feature = "kube", feature = "s3"))]
    fn kube_and_s3_urls_never_show_a_secret() {
        let bucket = "s3://jobs/locks?endpoint=http://127.0.0.1:9000";
        let proxy = "kube:http://127.0.0.1:8001/jobs";
        for (input, password, expected) in [
            (" 'KUBE:'\n", None, Ok("kube:")),
            ("kube://jobs", None, Ok("kube:jobs")),
            (proxy, None, Ok(proxy)),
            ("\"S3://id:hush/+@jobs/locks?endpoint=http://127.0.0.1:9000\"", None, Ok(bucket)),
            ("s3://id@jobs/locks?endpoint=http://127.0.0.1:9000", Some("hush/+@"), Ok(bucket)),
            (bucket, Some("hush"), Err("no access key ID")),
            ("s3://id:hush@jobs", Some("hush"), Err("two passwords")),
            ("s3://jobs?secret_access_key=hush", None, Err("parameter")),
            ("kube:", Some("hush"), Err("token-file=")),
            ("kube:https://127.0.0.1/jobs?token=hush", None, Err("token-file")),
            ("https://ann:hush@127.0.0.1:6443", None, Err("with kube:")),
        ] {
            let result = Address::parse(input, password);
            assert!(!format!("{result:?}").contains("hush"), "{result:?}");
            match (result, expected) {
                (Ok(address), Ok(expected)) => assert_eq!(address.to_string(), expected),
                (Err(error), Err(cause)) => assert!(error.to_string().contains(cause), "{input}: {error}"),
                (result, _) => panic!("{input}: {result:?}"),
            }
        }
    }

    #[test]
    #[cfg(feature = "file")]
    fn file_url_requires_an_absolute_path() {
        for (input, expected) in [
            ("file:/run/lock/billing", "file:/run/lock/billing"),
            (" 'FILE:///run/lock/my jobs'\n", "file:/run/lock/my jobs"),
            ("file://localhost/run/lock/my%20jobs", "file:/run/lock/my jobs"),
            ("file:/run/100%/%25/%FF", "file:/run/100%25/%25/%FF"),
        ] {
            let address = Address::new(input).unwrap();
            assert_eq!(address.to_string(), expected);
            assert_eq!(
                Address::new(expected).unwrap().to_string(),
                expected,
                "the displayed URL must round-trip"
            );
        }
        for input in
            ["file:", "file:locks", "file:~/locks", "file:./locks", "file://run/lock", "file:////run"]
        {
            let error = Address::new(input).err().unwrap_or_else(|| panic!("{input} was accepted"));
            assert!(error.to_string().contains("file:/run/lock/billing"), "{input}: {error}");
        }
        assert!(Address::with_password("file:/run/lock/billing", "secret").is_err());
    }

    #[test]
    #[cfg(feature = "file")]
    fn existing_directory_with_an_undecoded_name_is_still_used() {
        let parent = tempfile::tempdir().unwrap();
        let literal = parent.path().join("my%20jobs");
        let parse = || match Address::new(&format!("file://{}", literal.display())) {
            Ok(Address::File(directory)) => directory,
            other => panic!("{other:?} is not a directory"),
        };
        assert_eq!(parse(), parent.path().join("my jobs"));
        std::fs::create_dir(&literal).unwrap();
        assert_eq!(parse(), literal);
    }
}
