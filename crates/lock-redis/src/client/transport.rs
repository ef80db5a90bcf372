//! Opens the client library's connections for each kind of [`Target`].

use std::time::Duration;

use lock_core::Result;
use redis::{
    Client, IntoConnectionInfo, RedisConnectionInfo,
    aio::{MultiplexedConnection, PubSub},
};
use tokio::time;

#[cfg(feature = "cluster")]
use crate::client::cluster;
use crate::{
    client::connection::Connection,
    config::{Target, TargetKind, tcp_settings},
};

impl Target {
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
        let info = client.get_connection_info().clone();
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
