//! Opens the client library's connections for each kind of [`Target`].

use std::{slice, time::Duration};

use futures_util::future::select_ok;
use lock_core::Result;
use redis::{
    Client, RedisConnectionInfo,
    aio::{MultiplexedConnection, PubSub},
};

#[cfg(feature = "sentinel")]
use crate::client::sentinel::{agreed_primary, find_primary};
#[cfg(feature = "cluster")]
use crate::client::{cluster, discovery::find_member, seeds::Seeds};
use crate::{
    client::{
        connection::Connection,
        dial::{connect, connection_config, subscribe},
        term::Witness,
    },
    config::{Target, TargetKind},
};

impl Target {
    /// Opens a connection whose requests may take `request_timeout`. A failure here has had no effect on any lock.
    #[cfg_attr(not(feature = "cluster"), expect(unused_variables))]
    pub(crate) async fn connect(
        &self,
        request_timeout: Duration,
        ttl: Duration,
        is_reconnect: bool,
    ) -> redis::RedisResult<Connection> {
        let client = match &*self.kind {
            TargetKind::Single(client) => Client::clone(client),
            TargetKind::Custom { open, .. } => {
                let (connection, driver) = MultiplexedConnection::new_with_config(
                    &RedisConnectionInfo::default(),
                    open().await?,
                    connection_config(),
                )
                .await?;
                tokio::spawn(driver);
                return Ok(Connection::to_node(connection));
            }
            #[cfg(feature = "sentinel")]
            TargetKind::Sentinel(client) => client.lock().await.async_get_client().await?,
            #[cfg(feature = "sentinel")]
            TargetKind::SentinelUrls { sentinels, primary } => {
                let (_, connection) = find_primary(sentinels, primary, request_timeout, connect).await?;
                return Ok(Connection::to_node(connection));
            }
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { client, seeds, rebuild } => {
                let rebuilt = match rebuild {
                    Some(rebuild) if is_reconnect => find_member(seeds, &self.members, request_timeout)
                        .await?
                        .map(|member| rebuild(&[member]))
                        .transpose()?,
                    _ => None,
                };
                let client = rebuilt.as_ref().unwrap_or(client);
                let seeds =
                    rebuild.as_ref().map(|_| Seeds { clients: seeds.clone(), known: self.members.clone() });
                let retry_for = self.connect_timeout(request_timeout);
                return Ok(Connection::to_cluster(
                    cluster::connect(client, seeds, request_timeout, ttl, retry_for).await?,
                ));
            }
        };
        Ok(Connection::to_node(connect(client).await?))
    }

    /// Opens a connection as evidence of which server is the primary.
    pub(super) async fn connect_with_witness(
        &self,
        request_timeout: Duration,
        ttl: Duration,
    ) -> redis::RedisResult<(Connection, Witness)> {
        // One or two Sentinels can all have missed a failover, so they count no more than an address.
        #[cfg(feature = "sentinel")]
        if let TargetKind::SentinelUrls { sentinels, primary } = &*self.kind
            && sentinels.len() >= 3
        {
            let connection = connect(agreed_primary(sentinels, primary, connect).await?).await?;
            return Ok((Connection::to_node(connection), Witness::Sentinels));
        }
        Ok((self.connect(request_timeout, ttl, true).await?, Witness::Address))
    }

    /// Sends `AUTH` over a new connection, if the target has a password and doesn't use Sentinel. Only used to find out
    /// why authentication has failed.
    pub(crate) async fn authenticate(&self) -> Option<redis::RedisResult<()>> {
        let clients = match &*self.kind {
            TargetKind::Single(client) => slice::from_ref(&**client),
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, .. } => seeds,
            _ => return None,
        };
        let settings = clients.first()?.get_connection_info().redis_settings();
        let mut command = redis::cmd("AUTH");
        let command = &*command.arg(settings.username()).arg(settings.password()?);
        let mut attempts = Vec::new();
        for client in clients {
            let anonymous =
                client.get_connection_info().clone().set_redis_settings(RedisConnectionInfo::default());
            attempts.push(Box::pin(async move {
                let mut connection = connect(Client::open(anonymous)?).await?;
                Ok(command.exec_async(&mut connection).await)
            }));
        }
        Some(select_ok(attempts).await.and_then(|(response, _)| response))
    }

    /// Checks that all addresses lead to the same cluster. `round_trip` is zero if it isn't known yet.
    ///
    /// A reconnect needs no check if `find_member` keeps it on the same cluster.
    #[cfg_attr(not(feature = "cluster"), expect(unused_variables, clippy::unused_async))]
    pub(crate) async fn check_seeds(
        &self,
        request_timeout: Duration,
        round_trip: Duration,
        is_reconnect: bool,
    ) -> Result<()> {
        #[cfg(feature = "cluster")]
        if let TargetKind::Cluster { seeds, .. } = &*self.kind
            && seeds.len() > 1
            && !(is_reconnect && self.is_cluster_from_urls())
        {
            return cluster::check_seeds(seeds.clone(), request_timeout, round_trip).await;
        }
        Ok(())
    }

    /// Opens a connection that is subscribed to `channel`.
    #[cfg_attr(not(feature = "cluster"), expect(unused_variables))]
    pub(crate) async fn subscribe(
        &self,
        channel: &str,
        request_timeout: Duration,
        is_reconnect: bool,
    ) -> redis::RedisResult<PubSub> {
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
            #[cfg(feature = "sentinel")]
            TargetKind::SentinelUrls { sentinels, primary } => {
                let (client, _) = find_primary(sentinels, primary, request_timeout, connect).await?;
                subscribe(&client, channel).await
            }
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, .. } => {
                if seeds.is_empty() {
                    return Err(
                        (redis::ErrorKind::InvalidClientConfig, "no cluster node was specified").into()
                    );
                }
                if let Some(member) = find_member(seeds, &self.members, request_timeout).await? {
                    // A partitioned node still considers itself a member, so don't insist on it.
                    if is_reconnect
                        && let Some((host, port)) = self.members.get().random_address()
                        && let other = crate::config::server::with_address(&member, host, port)?
                        && let Ok(Ok(connection)) =
                            tokio::time::timeout(request_timeout / 2, subscribe(&other, channel)).await
                    {
                        return Ok(connection);
                    }
                    return subscribe(&member, channel).await;
                }
                // This reports what is wrong, such as the password.
                let subscribed = seeds.iter().map(|seed| Box::pin(subscribe(seed, channel)));
                select_ok(subscribed).await.map(|(first, _)| first)
            }
        }
    }
}
