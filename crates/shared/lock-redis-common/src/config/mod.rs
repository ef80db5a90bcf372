//! The servers to connect to: a single Redis server, the primary that Sentinel reports, or a cluster.

pub(crate) mod failover;
mod foreign;
mod format;
#[cfg(feature = "cluster")]
pub(crate) mod members;
mod parameters;
mod parse;
mod rotation;
pub(crate) mod server;
mod syntax;
#[cfg(all(test, feature = "cluster", feature = "sentinel", feature = "tls-no-provider"))]
mod tests;
#[cfg(feature = "tls-no-provider")]
mod tls;
mod topology;

use std::{fmt, io, panic::RefUnwindSafe, sync::Arc, time::Duration};

use lock_core::{CredentialProvider, Result, backend::BoxFuture};
use redis::{
    Client,
    io::tcp::{TcpSettings, socket2::TcpKeepalive},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    time::Instant,
};

use crate::config::failover::FailoverSettings;

/// The idle time before the first TCP keepalive probe. Firewalls drop idle connections after a few minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The minimum connect timeout for a target with several servers. Before the client library tries the next Sentinel, it
/// waits one second for a connection, and half a second for a response.
const MIN_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The Redis server or cluster that stores the locks.
///
/// Create a `Target` from a [URL](Self::url), or from a [`redis::Client`] if you need other options of the client
/// library. It is cheap to clone.
///
/// # Examples
///
/// ```
/// use lock_redis_common::Target;
///
/// let target = Target::url("redis://ann:secret@10.0.0.1/1")?;
/// assert_eq!(target.server(), "10.0.0.1:6379");
/// assert!(!format!("{target:?}").contains("secret"));
/// # Ok::<(), lock_core::Error>(())
/// ```
#[derive(Clone)]
pub struct Target {
    pub(crate) kind: Arc<TargetKind>,
    pub(crate) accepts_eviction: bool,
    pub(crate) failover: FailoverSettings,
    pub(crate) provider: Option<CredentialProvider>,
    tls_files: Option<Arc<TlsFiles>>,
    last_switch: LastSwitch,
    #[cfg(feature = "cluster")]
    pub(crate) members: Arc<members::KnownMembers>,
}

/// The paths of the PEM files in a URL.
struct TlsFiles {
    ca: Option<String>,
    cert: Option<String>,
    key: Option<String>,
    #[cfg(feature = "tls-no-provider")]
    reloader: lock_core::__private::TlsReloader<redis::TlsCertificates>,
}

/// A transport for a connection to a server.
#[doc(hidden)]
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

type OpenStream = dyn Fn() -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + RefUnwindSafe + Send + Sync;

#[derive(Clone)]
pub(crate) enum TargetKind {
    Single(Box<Client>),
    /// A single server with a custom transport.
    Custom {
        name: String,
        open: Arc<OpenStream>,
    },
    #[cfg(feature = "sentinel")]
    Sentinel(Arc<tokio::sync::Mutex<redis::sentinel::SentinelClient>>),
    #[cfg(feature = "sentinel")]
    SentinelUrls {
        sentinels: Vec<Client>,
        primary: Box<Client>,
    },
    #[cfg(feature = "cluster")]
    Cluster {
        client: Box<redis::cluster::ClusterClient>,
        seeds: Vec<Client>,
        /// Builds the same client for other nodes. `None` if the application has built the client.
        rebuild: Option<Arc<topology::BuildCluster>>,
    },
}

/// When the connection for requests was last replaced. An older connection to the same target may lead to a server that
/// is no longer the primary. Clones start empty, so each locker has its own value.
#[derive(Default)]
struct LastSwitch(watch::Sender<Option<Instant>>);

impl Clone for LastSwitch {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Target {
    /// Parses a Redis URL:
    ///
    /// - `redis://[user:password@]host[:port][/database]` or `unix:///path` for a single server
    /// - `redis+sentinel://[user:password@]host[:port],host[:port]/name[/database]` for Sentinel
    /// - `redis+cluster://[user:password@]host[:port],host[:port]` for Redis Cluster
    ///
    /// For TLS, write `rediss` instead of `redis`. The documentation of `lock-setnx` lists the parameters.
    ///
    /// With a Sentinel URL, the client asks a majority of the Sentinels and follows the newest configuration. If
    /// several configurations are equally new, it follows the one that most Sentinels report. If a majority doesn't
    /// respond quickly, it chooses among the responses that it has.
    ///
    /// # Spellings of other Redis clients
    ///
    /// - The scheme: `redis-sentinel://` and `redis-cluster://`; `valkey` or `valkeys` instead of `redis` or `rediss`
    /// - The name of the primary: `#name`, `sentinelMasterId=`, `sentinelServiceName=`, `service_name=`,
    ///   `master_name=`, `master_set=`
    /// - More hosts: `node=host:port`, `addr=host:port`
    /// - The database, with Sentinel: `db=`, `database=`
    /// - The Sentinels' credentials: `sentinelUsername=`, `sentinelPassword=`
    /// - TLS for the Sentinels: `sentinel_ssl=`
    /// - The files: `ssl_ca_certs=` or `cacert=`, `ssl_certfile=`, `ssl_keyfile=`
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if the URL is malformed, or if it requires a Cargo feature
    /// that is not enabled. The message never contains the password.
    pub fn url(url: &str) -> Result<Self> {
        parse::parse_url(url)
    }

    /// Uses the current primary, as reported by Sentinel. Every reconnection queries Sentinel again.
    ///
    /// While connecting, Sentinel and the primary must respond within half a second. The client library has no setting
    /// for that timeout. It also follows the first Sentinel that responds, even if that one has missed a failover. A
    /// `redis+sentinel://` [URL](Self::url) has neither limit, so prefer one.
    #[cfg(feature = "sentinel")]
    #[must_use]
    pub fn sentinel(client: redis::sentinel::SentinelClient) -> Self {
        Self::from_kind(TargetKind::Sentinel(Arc::new(tokio::sync::Mutex::new(client))))
    }

    /// Like [`sentinel`](Self::sentinel), given the URLs of the Sentinels. This also works with slow servers.
    ///
    /// `primary` is a URL whose host is the name under which Sentinel monitors the primary. Its scheme, credentials and
    /// database are used for the primary, where the user must be allowed to run `INFO`.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if a URL is malformed, or if `sentinels` is empty.
    ///
    /// # Examples
    ///
    /// ```
    /// let sentinels = ["redis://10.0.0.1:26379", "redis://10.0.0.2:26379", "redis://10.0.0.3:26379"];
    /// let target = lock_redis_common::Target::sentinel_urls(&sentinels, "redis://ann:secret@mymaster")?;
    /// # Ok::<(), lock_core::Error>(())
    /// ```
    #[cfg(feature = "sentinel")]
    pub fn sentinel_urls(sentinels: &[&str], primary: &str) -> Result<Self> {
        let mut parameters = parameters::Parameters::default();
        let sentinels =
            sentinels.iter().map(|url| parse::parse_server(url, &mut parameters)).collect::<Result<_>>()?;
        let primary = parse::parse_server(primary, &mut parameters)?;
        parse::configure(topology::sentinel(sentinels, primary)?, parameters)
    }

    /// Uses a Redis Cluster. Each lock is stored on one primary, which is chosen by hashing the key.
    ///
    /// `seeds` are some of the cluster's nodes. The first seed that responds delivers the release notifications. The
    /// client's timeouts are replaced by ones that suit the TTL.
    ///
    /// Prefer a [URL](Self::url). With your own `ClusterClient`, reconnecting requires one of its initial nodes, and
    /// the locker can't limit how often it connects to a failing node.
    #[cfg(feature = "cluster")]
    #[must_use]
    pub fn cluster(client: redis::cluster::ClusterClient, seeds: Vec<Client>) -> Self {
        Self::from_kind(TargetKind::Cluster { client: Box::new(client), seeds, rebuild: None })
    }

    /// Uses a Redis Cluster, given the URLs of some of its nodes.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if a URL is malformed.
    #[cfg(feature = "cluster")]
    pub fn cluster_urls(urls: &[&str]) -> Result<Self> {
        let mut parameters = parameters::Parameters::default();
        let seeds =
            urls.iter().map(|url| parse::parse_server(url, &mut parameters)).collect::<Result<_>>()?;
        parse::configure(topology::cluster(seeds)?, parameters)
    }

    /// Uses a single server whose streams are opened by `open`. This is for simulated servers.
    #[doc(hidden)]
    #[must_use]
    pub fn over(
        name: String,
        open: impl Fn() -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + RefUnwindSafe + Send + Sync + 'static,
    ) -> Self {
        Self::from_kind(TargetKind::Custom { name, open: Arc::new(open) })
    }

    fn from_kind(kind: TargetKind) -> Self {
        Self {
            kind: Arc::new(kind),
            accepts_eviction: false,
            failover: FailoverSettings::default(),
            provider: None,
            tls_files: None,
            last_switch: LastSwitch::default(),
            #[cfg(feature = "cluster")]
            members: Arc::default(),
        }
    }

    /// Gets the password for each new connection from `provider`, instead of the URL. Open connections don't log in
    /// again. With Sentinel, this is the primary's password, and not that of the Sentinels.
    ///
    /// If a cluster closes its connections after a password rotation, renewals resume after about one request timeout,
    /// one call to the provider and ten round trips. Locks are lost if that takes more than about 60% of the TTL, so
    /// raise the TTL for a distant cluster or a slow provider.
    ///
    /// The password of a `SentinelClient` or a `ClusterClient` can't be changed, so connecting to a target that was
    /// created from one fails with [`InvalidInput`](lock_core::ErrorKind::InvalidInput).
    ///
    /// # Examples
    ///
    /// ```
    /// let provider = lock_core::CredentialProvider::new(|| async {
    ///     std::fs::read_to_string("/run/secrets/redis").map(|password| password.trim_end().to_owned())
    /// });
    /// let target = lock_redis_common::Target::url("redis://ann@10.0.0.1")?.with_credential_provider(provider);
    /// # Ok::<(), lock_core::Error>(())
    /// ```
    #[must_use]
    pub fn with_credential_provider(self, provider: CredentialProvider) -> Self {
        Self { provider: Some(provider), ..self }
    }

    /// Accepts a server whose `maxmemory-policy` may delete locks, or that doesn't report its policy.
    ///
    /// If Redis evicts a lock, another client can acquire it while the holder still considers it held. The holder only
    /// finds out at its next renewal. In a URL, write `accept_eviction=true`.
    #[must_use]
    pub fn accepting_eviction(self) -> Self {
        Self { accepts_eviction: true, ..self }
    }

    /// States how many `replicas` the primary has, and the longest TTL of any client. In a URL, write
    /// `?replicas=2&max_ttl=10s`, or only one of the two.
    ///
    /// Locks are protected against failovers without this. It covers two more cases, at a price:
    ///
    /// - The primary only grants and renews locks while half of the `replicas`, rounded up, confirm its writes. That
    ///   holds even if your address leads to two primaries. With one replica, locks stop whenever it is down.
    /// - Every [recovery pause](lock_core::Options::with_recovery_pause) lasts at least `max_ttl`. That holds even if
    ///   clients have different TTLs and the server has lost all of its data. `connect` rejects a longer TTL.
    ///
    /// Give all clients the same values.
    ///
    /// # Errors
    ///
    /// - [`InvalidInput`](lock_core::ErrorKind::InvalidInput): `replicas` is 0, or `max_ttl` is not a valid TTL.
    /// - [`Unsupported`](lock_core::ErrorKind::Unsupported): the target is a Redis Cluster.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// let target = lock_redis_common::Target::url("redis://primary")?.with_failover_mode(2, Duration::from_secs(10))?;
    /// assert_eq!(target.address(), "redis://primary:6379?replicas=2&max_ttl=10s");
    /// # Ok::<(), lock_core::Error>(())
    /// ```
    #[doc(alias("replicas", "WAIT"))]
    pub fn with_failover_mode(self, replicas: u8, max_ttl: Duration) -> Result<Self> {
        self.with_failover(FailoverSettings { replicas: Some(replicas), max_ttl: Some(max_ttl) })
    }

    fn with_failover(self, settings: FailoverSettings) -> Result<Self> {
        Ok(Self { failover: settings.check(self.is_cluster())?, ..self })
    }

    /// Returns the longest TTL that a locker can use, if [one was set](Self::with_failover_mode).
    #[must_use]
    pub fn max_ttl(&self) -> Option<Duration> {
        self.failover.max_ttl
    }

    /// Returns whether the target is always the same server.
    #[must_use]
    pub fn is_one_server(&self) -> bool {
        match &*self.kind {
            TargetKind::Single(_) | TargetKind::Custom { .. } => true,
            #[cfg(any(feature = "sentinel", feature = "cluster"))]
            _ => false,
        }
    }

    /// Returns the hosts and ports of the servers, without credentials.
    #[must_use]
    pub fn server(&self) -> String {
        let address = |client: &Client| client.get_connection_info().addr().to_string();
        #[cfg(any(feature = "sentinel", feature = "cluster"))]
        let list = |clients: &[Client]| clients.iter().map(address).collect::<Vec<_>>().join(",");
        match &*self.kind {
            TargetKind::Single(client) => address(client),
            TargetKind::Custom { name, .. } => name.clone(),
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(_) => "behind Sentinel".to_owned(),
            #[cfg(feature = "sentinel")]
            TargetKind::SentinelUrls { sentinels, primary } => {
                let name = server::tcp_address(primary).map_or("", |(name, _)| name);
                format!("{name:?} via Sentinel {}", list(sentinels))
            }
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, .. } => format!("{} or another cluster node", list(seeds)),
        }
    }

    /// Returns a URL without credentials that [`url`](Self::url) can parse. For a target that was created from a
    /// `SentinelClient` or a `ClusterClient`, returns the same description as [`server`](Self::server).
    #[must_use]
    pub fn address(&self) -> String {
        format::url(self).unwrap_or_else(|| self.server())
    }

    /// Describes the protocol that the server must use, for error messages.
    #[doc(hidden)]
    #[must_use]
    pub fn protocol(&self) -> &'static str {
        if self.uses_tls() { "Redis over TLS" } else { "Redis without TLS" }
    }

    pub(crate) fn is_cluster(&self) -> bool {
        match &*self.kind {
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { .. } => true,
            _ => false,
        }
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn is_cluster_from_urls(&self) -> bool {
        matches!(&*self.kind, TargetKind::Cluster { rebuild: Some(_), .. })
    }

    fn uses_tls(&self) -> bool {
        self.client().is_some_and(server::uses_tls)
    }

    /// Returns whether there is a username without a password. The client library doesn't log in then.
    pub(crate) fn has_unused_username(&self) -> bool {
        let Some(client) = self.client() else { return false };
        let login = client.get_connection_info().redis_settings();
        login.password().is_none() && login.username().is_some_and(|name| name != "default")
    }

    /// Returns a client with the settings of the servers that store the locks, if they are known.
    fn client(&self) -> Option<&Client> {
        match &*self.kind {
            TargetKind::Single(client) => Some(&**client),
            TargetKind::Custom { .. } => None,
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(_) => None,
            #[cfg(feature = "sentinel")]
            TargetKind::SentinelUrls { primary, .. } => Some(&**primary),
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, .. } => seeds.first(),
        }
    }

    /// Returns the default timeout for a step of connecting. It is longer if servers may have to be skipped.
    pub(crate) fn connect_timeout(&self, request_timeout: Duration) -> Duration {
        if self.is_one_server() { request_timeout } else { request_timeout.max(MIN_DISCOVERY_TIMEOUT) }
    }

    /// Returns how many round trips the client library can make in a single step of connecting.
    pub(crate) fn round_trips_per_step(&self) -> u32 {
        match &*self.kind {
            // It connects to the seeds and then to the other nodes, in a task of its own.
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { .. } => 6,
            _ => 1,
        }
    }

    /// Records that the connection for requests, which was in use until `since`, has been replaced.
    pub(crate) fn record_switch(&self, since: Instant) {
        self.last_switch.0.send_replace(Some(since));
    }

    /// Returns a receiver that is notified when a connection for requests is replaced.
    pub(crate) fn watch_switches(&self) -> watch::Receiver<Option<Instant>> {
        self.last_switch.0.subscribe()
    }
}

/// Enables `TCP_NODELAY`, so that small requests don't wait for the previous one to be acknowledged, and keepalive, so
/// that the network doesn't drop idle connections.
pub(crate) fn tcp_settings(configured: &TcpSettings) -> TcpSettings {
    let settings = configured.clone().set_nodelay(true);
    if settings.keepalive().is_some() {
        return settings;
    }
    settings.set_keepalive(TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 4))
}

impl From<Client> for Target {
    fn from(client: Client) -> Self {
        Self::from_kind(TargetKind::Single(Box::new(client)))
    }
}

impl From<&Client> for Target {
    fn from(client: &Client) -> Self {
        Self::from(client.clone())
    }
}

lock_core::target_from_text!(Target, Self::url);

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Target").field(&self.server()).finish()
    }
}
