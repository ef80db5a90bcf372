//! The database and schema that store the locks.

pub(crate) mod connect;

use std::{fmt, sync::Arc, time::Duration};

use lock_core::{__private::Progress, Credential, CredentialProvider, Result};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::task::AbortHandle;
use tokio_postgres::{AsyncMessage, Client, Config};

use crate::config::connect::{AmbiguousAt, Dialer, Environment, Search, Settings, invalid, warn_once};

/// The characters that are percent-encoded in a database name or a socket directory.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The database and schema that store the locks, and the settings for connecting to it.
///
/// Create a `Target` from a connection string with [`url`](Self::url), or from a [`tokio_postgres::Config`]. It is
/// cheap to clone, and its `Debug` output doesn't include the password.
///
/// A target that is created from a `Config` doesn't use environment variables or the files in the home directory.
/// `SslMode::Require` in a `Config` verifies the server's certificate and host name against the system's root
/// certificates, because a `Config` has no other way to request that.
///
/// # TLS
///
/// Without the Cargo feature `tls` or `tls-no-provider`, a connection that requires TLS fails.
///
/// With `prefer`, a connection to a server that offers TLS is either encrypted or fails. The exception is a loopback
/// address. There, the client logs a warning and falls back to plaintext if it was built without TLS, if the handshake
/// fails, or if `pg_hba.conf` rejects the encrypted connection. It doesn't fall back after a wrong password or token,
/// for a disabled role, or if a certificate or key file cannot be read.
///
/// The following differs from libpq. The *root file* is `sslrootcert`, or `~/.postgresql/root.crt` if that exists.
///
/// - A certificate that a CA has signed must use X.509 version 3, and must list the host as a subject alternative name.
///   Version 1 certificates and host names in the common name only work if the root file contains the server's
///   certificate itself.
/// - P-521 keys, RSA-PSS keys and ECDSA signatures with SHA-512 are not supported.
/// - Channel binding is not available if the server's certificate is signed with RSA-PSS, Ed25519, or ECDSA with
///   SHA-512.
/// - Every certificate in the root file is trusted, even if it is an intermediate certificate whose root is missing.
/// - Certificate revocation lists are not supported. If the server is verified, `~/.postgresql/root.crl` causes
///   an error.
/// - With `sslnegotiation=direct`, the client doesn't check that the server has selected the PostgreSQL protocol in
///   ALPN.
/// - The client doesn't check the permissions of the key file.
///
/// # Hosts and timeouts
///
/// If several hosts are primaries, the client uses the one with the latest timeline. Once one primary has responded,
/// the other hosts get one more second, or as much time as the first one needed.
///
/// If transactions on a primary are read-only by default, the client only uses it when no other host is writable.
/// Unlike libpq, the client tries all hosts if `host` appears more than once, and logs a warning.
///
/// On Linux, a host that doesn't respond to the TCP handshake at all fails after `tcp_user_timeout`, even if
/// `connect_timeout` is longer.
///
/// # Examples
///
/// ```
/// use lock_postgres::Target;
///
/// let target = Target::url("postgres://ann:secret@10.0.0.1/shop")?.with_schema("locks");
/// assert_eq!(target.server(), "10.0.0.1:5432");
/// assert!(!format!("{target:?}").contains("secret"));
/// # Ok::<(), lock_postgres::Error>(())
/// ```
#[derive(Clone)]
pub struct Target {
    dialer: Arc<Dialer>,
    schema: Option<String>,
}

impl Target {
    /// Parses a connection string in one of libpq's formats: a URL such as `postgres://ann@db.example.com/shop`, or
    /// `key=value` pairs such as `host=db.example.com user=ann dbname=shop`.
    ///
    /// Parameters such as `sslmode` and `connect_timeout` have the same meaning as in `psql`. The additional parameter
    /// `schema` selects the schema of the lock table. Variables such as `PGPASSWORD` and `PGSSLMODE` provide defaults,
    /// but they never redirect a string that specifies a host to another server or database. The page
    /// `docs/postgres-connections.md` in the repository lists all parameters and variables.
    ///
    /// Whitespace and quotes around the string are ignored. A URL can start with `postgres://` or `postgresql://` in
    /// any letter case, with a SQLAlchemy scheme such as `postgresql+psycopg://`, or with `jdbc:postgresql://`.
    ///
    /// The spellings of sqlx work too: `ssl-mode`, `ssl-root-cert`, `ssl-ca`, `ssl-cert` and `ssl-key`. In a URL,
    /// `options[NAME]=VALUE` adds a server setting to `options`. Otherwise, we follow libpq where sqlx differs from it:
    /// write a space as `%20` instead of `+`, use `options` only once, and pass certificates as paths instead of PEM
    /// text.
    ///
    /// Variables are read when the string is parsed.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if the string is malformed, or if a parameter is unknown,
    /// unsupported or has an invalid value. The message never contains the password.
    pub fn url(url: &str) -> Result<Self> {
        Ok(Self::new(Settings::parse(url, AmbiguousAt::InDatabase, &Environment::from_process())?))
    }

    /// Like [`url`](Self::url), for `lock-any`: in `user:a@b/c@d`, the password is `a@b/c`, as for its other backends.
    ///
    /// # Errors
    ///
    /// The same as `url`, and also if both the string and `password` have a password.
    #[doc(hidden)]
    pub fn from_address(address: &str, password: Option<&str>) -> Result<Self> {
        let target =
            Self::new(Settings::parse(address, AmbiguousAt::InPassword, &Environment::from_process())?);
        match password {
            Some(_) if target.has_password() => {
                Err(invalid("there are two passwords; remove the one in the connection string"))
            }
            Some(password) => Ok(target.with_password(password)),
            None => Ok(target),
        }
    }

    fn new(settings: Settings) -> Self {
        Self { schema: settings.schema.clone(), dialer: Arc::new(Dialer::new(settings)) }
    }

    /// Sets the schema of the lock table. The default is `public`. The name is case-sensitive and needs no quotes.
    #[must_use]
    pub fn with_schema(self, schema: impl Into<String>) -> Self {
        Self { schema: Some(schema.into()), ..self }
    }

    /// Sets the password, replacing any from the connection string or the environment. It needs no escaping.
    #[must_use]
    pub fn with_password(self, password: impl AsRef<[u8]>) -> Self {
        let mut settings = self.dialer.settings.clone();
        settings.config.password(password);
        settings.has_own_password = true;
        Self { dialer: Arc::new(Dialer::new(settings)), ..self }
    }

    /// Gets the password for each new connection from `provider`, which replaces any other password.
    ///
    /// Some secrets managers alternate between two users, or create a new one for each rotation. To follow them, return
    /// a `Credential` from your provider, as in `Credential::new(password).with_username(user)`. Specify the database
    /// in the connection string.
    ///
    /// If a credential has a username, the locker logs in as that user. This never changes the database or the schema:
    /// the default database is still named after the connection string's user. If the string specifies neither a
    /// database nor a user, such a credential fails with [`InvalidInput`](lock_core::ErrorKind::InvalidInput).
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_postgres::{CredentialProvider, Target};
    ///
    /// let provider = CredentialProvider::new(|| async {
    ///     std::fs::read_to_string("/run/secrets/locks").map(|password| password.trim_end().to_owned())
    /// });
    /// let target = Target::url("postgres://ann@10.0.0.1/shop")?.with_credential_provider(provider);
    /// # Ok::<(), lock_postgres::Error>(())
    /// ```
    #[must_use]
    pub fn with_credential_provider(self, provider: CredentialProvider) -> Self {
        let mut settings = self.dialer.settings.clone();
        settings.provider = Some(provider);
        Self { dialer: Arc::new(Dialer::new(settings)), ..self }
    }

    /// Returns whether a password was specified directly. `PGPASSWORD`, password files and providers don't count.
    #[must_use]
    pub fn has_password(&self) -> bool {
        self.dialer.settings.has_own_password
    }

    /// Returns the schema of the lock table.
    #[must_use]
    pub fn schema(&self) -> &str {
        self.schema.as_deref().unwrap_or("public")
    }

    /// Returns the hosts and their ports, separated by commas.
    #[must_use]
    pub fn server(&self) -> String {
        self.dialer.settings.server()
    }

    /// Returns a URL with the hosts, the database and the schema, which [`url`](Self::url) can parse. It leaves out
    /// the credentials and all other parameters.
    #[must_use]
    pub fn address(&self) -> String {
        let settings: &Settings = &self.dialer.settings;
        let hosts = settings.endpoints.iter().map(|endpoint| match endpoint.is_socket() {
            true => format!("{}:{}", utf8_percent_encode(&endpoint.name(), RESERVED), endpoint.port),
            false => endpoint.to_string().replace('%', "%25").replace('/', "%2F"),
        });
        let mut address = format!("postgres://{}", hosts.collect::<Vec<String>>().join(","));
        if let Some(database) = settings.config.get_dbname() {
            address += &format!("/{}", utf8_percent_encode(database, RESERVED));
        }
        if self.schema() != "public" {
            address += &format!("?schema={}", utf8_percent_encode(self.schema(), NON_ALPHANUMERIC));
        }
        address
    }

    /// Like [`address`](Self::address), but includes the database and the schema even if they are the defaults. The
    /// default database has the name of the user.
    #[must_use]
    pub fn location(&self) -> String {
        let config = &self.dialer.settings.config;
        let address: String = self.address();
        let (server, query) = address.split_once('?').unwrap_or((&address, "schema=public"));
        if config.get_dbname().is_some() {
            return format!("{server}?{query}");
        }
        let user: Option<String> =
            config.get_user().map(str::to_owned).or_else(|| whoami::fallible::username().ok());
        format!("{server}/{}?{query}", utf8_percent_encode(&user.unwrap_or_default(), RESERVED))
    }

    pub(crate) fn has_default_schema(&self) -> bool {
        self.schema.is_none()
    }

    /// Returns whether a connection keeps its server session, if the connection string specifies that.
    pub(crate) fn owns_session(&self) -> Option<bool> {
        self.dialer.settings.owns_session
    }

    /// Adjusts the settings for connections that hold advisory locks.
    pub(crate) fn for_advisory_locks(&self, ttl: Duration) -> Self {
        let mut settings = self.dialer.settings.clone();
        settings.has_custom_search_path = false;
        // A lock is lost with its connection, so the kernel must not give up before the lease expires.
        let timeout = settings.config.get_tcp_user_timeout().map_or(ttl, |timeout| ttl.max(*timeout));
        settings.config.tcp_user_timeout(timeout);
        // Even in session mode, a pooler may pass a session on to another client with its locks.
        settings.owns_session.take_if(|owns_session| *owns_session);
        Self::new(settings)
    }

    /// Sends a cancel request for `client`, with this target's TLS settings.
    pub(crate) async fn cancel(&self, client: &Client) -> Result<(), tokio_postgres::Error> {
        self.dialer.cancel(client).await
    }

    pub(crate) fn provider(&self) -> Option<&CredentialProvider> {
        self.dialer.settings.provider.as_ref()
    }

    pub(crate) fn avoid_last_host(&self) {
        self.dialer.avoid_last_host();
    }

    /// Opens a connection, and spawns its task on the current runtime. With several hosts, connects to the primary.
    ///
    /// Each host gets `connect_timeout` for everything from the DNS lookup to authentication. If that isn't set, each
    /// step gets `request_timeout`, which also applies to `tcp_user_timeout`. `on_message` receives every asynchronous
    /// message of the returned connection in order, and then `None` when the connection closes.
    pub(crate) async fn connect(
        &self,
        search: Search,
        request_timeout: Duration,
        progress: &Progress,
        on_message: impl Fn(Option<AsyncMessage>) + Send + 'static,
    ) -> Result<((Client, AbortHandle), Option<Credential>)> {
        if self.dialer.settings.has_custom_search_path && self.schema.is_none() {
            let message = "the search path does not affect the lock table, which is in the schema `public`; add \
                                 the parameter schema=public to silence this warning";
            warn_once(&self.server(), message);
        }
        self.dialer.connect(search, request_timeout, progress, on_message).await
    }
}

impl From<Config> for Target {
    fn from(config: Config) -> Self {
        Self::from(&config)
    }
}

impl From<&Config> for Target {
    fn from(config: &Config) -> Self {
        Self::new(Settings::from_config(config))
    }
}

lock_core::target_from_text!(Target, Target::url);

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target")
            .field("server", &self.server())
            .field("schema", &self.schema())
            .finish_non_exhaustive()
    }
}
