//! The servers to connect to: a single Redis server, the primary that Sentinel reports, or a cluster.

#[cfg(feature = "cluster")]
pub(crate) mod cluster;
pub(crate) mod parse;

use std::{fmt, io, panic::RefUnwindSafe, sync::Arc, time::Duration};

use lock_core::{Result, backend::BoxFuture};
use redis::{
    Client, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo,
    aio::{MultiplexedConnection, PubSub},
    io::tcp::{TcpSettings, socket2::TcpKeepalive},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    time::{self, Instant},
};

#[cfg(feature = "cluster")]
use crate::client::connection::Connection;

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
    kind: Arc<TargetKind>,
    pub(crate) accepts_eviction: bool,
    last_switch: LastSwitch,
}

/// A transport for a connection to a server.
#[doc(hidden)]
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

type OpenStream = dyn Fn() -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + RefUnwindSafe + Send + Sync;

#[derive(Clone)]
enum TargetKind {
    Single(Box<Client>),
    /// A single server with a custom transport.
    Custom {
        name: String,
        open: Arc<OpenStream>,
    },
    #[cfg(feature = "sentinel")]
    Sentinel(std::sync::Arc<tokio::sync::Mutex<redis::sentinel::SentinelClient>>),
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
        Self::from_kind(TargetKind::Sentinel(std::sync::Arc::new(tokio::sync::Mutex::new(client))))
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

    /// Opens a connection whose requests may take `request_timeout`. A failure here has had no effect on any lock.
    #[cfg_attr(not(feature = "cluster"), expect(unused_variables))]
    pub(crate) async fn connect(&self, request_timeout: Duration) -> redis::RedisResult<Connection> {
        install_crypto_provider();
        // By default, the client library times out after 500 ms, but every caller has its own deadline. It also makes
        // tasks wait once more than 50 send concurrently, and a waiting request can be overtaken.
        let config = redis::AsyncConnectionConfig::new()
            .set_response_timeout(None)
            .set_connection_timeout(None)
            .set_pipeline_buffer_size(1 << 20);
        let client = match &*self.kind {
            TargetKind::Single(client) => Client::clone(client),
            TargetKind::Custom { open, .. } => {
                let (connection, driver) = MultiplexedConnection::new_with_config(
                    &RedisConnectionInfo::default(),
                    open().await?,
                    config,
                )
                .await?;
                tokio::spawn(driver);
                return Ok(Connection::to_node(connection));
            }
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(client) => client.lock().await.async_get_client().await?,
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { client, .. } => {
                return Ok(Connection::to_cluster(cluster::connect(client, request_timeout).await?));
            }
        };
        let client = with_lock_settings(&client)?;
        Ok(Connection::to_node(client.get_multiplexed_async_connection_with_config(&config).await?))
    }

    /// Returns whether the target has a password for the default user, but the server responds without one. Only used
    /// to explain why authentication has failed.
    pub(crate) async fn has_needless_password(&self, limit: Duration) -> bool {
        let TargetKind::Single(client) = &*self.kind else { return false };
        let info: ConnectionInfo = client.get_connection_info().clone();
        if info.redis_settings().username().is_some() {
            return false;
        }
        let ping = async {
            let anonymous = Client::open(info.set_redis_settings(RedisConnectionInfo::default()))?;
            redis::cmd("PING").exec_async(&mut anonymous.get_multiplexed_async_connection().await?).await
        };
        matches!(time::timeout(limit, ping).await, Ok(Ok(())))
    }

    /// Checks that all addresses lead to the same cluster.
    #[cfg_attr(not(feature = "cluster"), expect(unused_variables, clippy::unused_async))]
    pub(crate) async fn check_seeds(&self, request_timeout: Duration) -> Result<()> {
        #[cfg(feature = "cluster")]
        if let TargetKind::Cluster { seeds, .. } = &*self.kind
            && seeds.len() > 1
        {
            let seeds = seeds.iter().filter_map(|seed| with_lock_settings(seed).ok()).collect();
            return cluster::check_seeds(seeds, request_timeout).await;
        }
        Ok(())
    }

    /// Opens a connection that is subscribed to `channel`.
    pub(crate) async fn subscribe(&self, channel: &str) -> redis::RedisResult<PubSub> {
        install_crypto_provider();
        match &*self.kind {
            TargetKind::Single(client) => subscribe(client, channel).await,
            TargetKind::Custom { open, .. } => {
                let mut connection = PubSub::new(&RedisConnectionInfo::default(), open().await?).await?;
                connection.subscribe(channel).await?;
                Ok(connection)
            }
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(client) => {
                let client = client.lock().await.async_get_client().await?;
                subscribe(&client, channel).await
            }
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, .. } => {
                if seeds.is_empty() {
                    return Err(
                        (redis::ErrorKind::InvalidClientConfig, "no cluster node was specified").into()
                    );
                }
                // Try all seeds concurrently, so that an unresponsive one doesn't delay the waiters.
                let subscribed = seeds.iter().map(|seed| Box::pin(subscribe(seed, channel)));
                futures_util::future::select_ok(subscribed).await.map(|(first, _)| first)
            }
        }
    }
}

/// Installs a default crypto provider for rustls, unless the application has already installed one.
///
/// rustls panics if several providers are compiled in and none is installed. Any dependency of the application can
/// enable another provider.
fn install_crypto_provider() {
    #[cfg(feature = "tls")]
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        // An error means that another thread was first.
        let _ = rustls::crypto::ring::default_provider().install_default();
    }
}

async fn subscribe(client: &Client, channel: &str) -> redis::RedisResult<PubSub> {
    let mut connection = with_lock_settings(client)?.get_async_pubsub().await?;
    connection.subscribe(channel).await?;
    Ok(connection)
}

fn with_lock_settings(client: &Client) -> redis::RedisResult<Client> {
    let info = client.get_connection_info().clone();
    let tcp = tcp_settings(info.tcp_settings());
    let mut redis = info.redis_settings().clone();
    if redis.lib_name().is_none() {
        // A server that rejects the connection would send its reason in response to `CLIENT SETINFO`, and the client
        // library ignores that response.
        redis = redis.set_skip_set_lib_name();
    }
    Client::open(info.set_tcp_settings(tcp).set_redis_settings(redis).into_connection_info()?)
}

/// Enables `TCP_NODELAY`, so that small requests don't wait for the previous one to be acknowledged, and keepalive, so
/// that the network doesn't drop idle connections.
fn tcp_settings(configured: &TcpSettings) -> TcpSettings {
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
