//! The servers to connect to: a single Redis server, the primary that Sentinel reports, or a cluster.

pub(crate) mod parse;

use std::{fmt, io, panic::RefUnwindSafe, sync::Arc, time::Duration};

use lock_core::{Result, backend::BoxFuture};
use redis::{
    Client,
    io::tcp::{TcpSettings, socket2::TcpKeepalive},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    time::Instant,
};

/// The idle time before the first TCP keepalive probe. Firewalls drop idle connections after a few minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The minimum connect timeout for a target with several servers. Before the client library tries the next Sentinel, it
/// waits one second for a connection, and half a second for a response.
const MIN_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The Redis server or cluster that stores the locks.
///
/// Create a `Target` from a URL (`redis://[user:password@]host[:port][/database]`, `rediss://…` for TLS, or
/// `unix:///path`). For other options of the client library, such as custom certificates, create it from a
/// [`redis::Client`]. It is cheap to clone.
///
/// # Examples
///
/// ```
/// use lock_redis::Target;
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
    last_switch: LastSwitch,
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
    #[cfg(feature = "cluster")]
    Cluster {
        client: Box<redis::cluster::ClusterClient>,
        seeds: Vec<Client>,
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
    /// Parses a Redis URL.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if the URL is malformed, or if it requires the `tls`
    /// feature and that is not enabled. The message never contains the password.
    pub fn url(url: &str) -> Result<Self> {
        parse::parse_url(url).map(Self::from)
    }

    /// Uses the current primary, as reported by Sentinel. Every reconnection queries Sentinel again.
    ///
    /// A failover loses the writes that the old primary had not replicated yet, including locks. Mutual exclusion and
    /// increasing fencing tokens are therefore not guaranteed across a failover.
    #[cfg(feature = "sentinel")]
    #[must_use]
    pub fn sentinel(client: redis::sentinel::SentinelClient) -> Self {
        Self::from_kind(TargetKind::Sentinel(Arc::new(tokio::sync::Mutex::new(client))))
    }

    /// Uses a Redis Cluster. Each lock is stored on one primary, which is chosen by hashing the key.
    ///
    /// `seeds` are some of the cluster's nodes. The first seed that responds delivers the release notifications. The
    /// client's timeouts are replaced by ones that suit the TTL.
    #[cfg(feature = "cluster")]
    #[must_use]
    pub fn cluster(client: redis::cluster::ClusterClient, seeds: Vec<Client>) -> Self {
        Self::from_kind(TargetKind::Cluster { client: Box::new(client), seeds })
    }

    /// Uses a Redis Cluster, given the URLs of some of its nodes.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if a URL is malformed.
    #[cfg(feature = "cluster")]
    pub fn cluster_urls(urls: &[&str]) -> Result<Self> {
        let seeds = urls.iter().map(|url| parse::parse_url(url)).collect::<Result<Vec<_>>>()?;
        let nodes = seeds.iter().map(|seed| seed.get_connection_info().clone());
        // Retry quickly, because the migration of a hash slot may finish in a moment.
        let client = redis::cluster::ClusterClient::builder(nodes)
            .tcp_settings(tcp_settings(&TcpSettings::default()))
            .min_retry_wait(100)
            .max_retry_wait(400)
            .build();
        Ok(Self::cluster(client.map_err(|error| parse::invalid_config(&error))?, seeds))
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
        Self { kind: Arc::new(kind), accepts_eviction: false, last_switch: LastSwitch::default() }
    }

    /// Accepts a server whose `maxmemory-policy` may delete locks, or that doesn't report its policy.
    ///
    /// If Redis evicts a lock, another client can acquire it while the holder still considers it held. The holder only
    /// finds out at its next renewal.
    #[must_use]
    pub fn accepting_eviction(self) -> Self {
        Self { accepts_eviction: true, ..self }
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
        match &*self.kind {
            TargetKind::Single(client) => address(client),
            TargetKind::Custom { name, .. } => name.clone(),
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(_) => "primary found through Sentinel".to_owned(),
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, .. } => {
                format!("cluster of {}", seeds.iter().map(address).collect::<Vec<_>>().join(", "))
            }
        }
    }

    /// Returns a URL without credentials that [`url`](Self::url) can parse. For Sentinel and Redis Cluster, returns the
    /// same description as [`server`](Self::server).
    #[must_use]
    pub fn address(&self) -> String {
        match &*self.kind {
            TargetKind::Single(client) => parse::format_url(client),
            _ => self.server(),
        }
    }

    /// Describes the protocol that the server must use, for error messages.
    #[doc(hidden)]
    #[must_use]
    pub fn protocol(&self) -> &'static str {
        let client = match &*self.kind {
            TargetKind::Single(client) => Some(&**client),
            TargetKind::Custom { .. } => None,
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(_) => None,
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, .. } => seeds.first(),
        };
        match client.map(|client| client.get_connection_info().addr()) {
            Some(redis::ConnectionAddr::TcpTls { .. }) => "Redis over TLS",
            _ => "Redis without TLS",
        }
    }

    /// Returns the default timeout for connecting. It is longer if unresponsive servers may have to be skipped.
    pub(crate) fn connect_timeout(&self, request_timeout: Duration) -> Duration {
        if self.is_one_server() { request_timeout } else { request_timeout.max(MIN_DISCOVERY_TIMEOUT) }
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
