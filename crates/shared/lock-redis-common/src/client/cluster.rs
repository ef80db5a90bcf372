//! Connects to a Redis Cluster, and checks that all seeds belong to the same cluster.

use std::{io, time::Duration};

use futures_util::future::join_all;
use lock_core::{Error, ErrorKind, Result};
use redis::{
    Client, RedisResult,
    cluster::{ClusterClient, ClusterConfig},
    cluster_async::ClusterConnection,
};
use tokio::time;

use crate::{
    client::{
        dial_pacer::DialPacer,
        seeds::{Seeds, members_of},
    },
    error::mentions,
};

/// Returns how long to wait for a single node.
pub(super) fn node_timeout(request_timeout: Duration) -> Duration {
    (request_timeout / 5).clamp(Duration::from_millis(250), Duration::from_secs(1))
}

/// Connects to all nodes that respond quickly. If none does, retries with a longer timeout for up to `retry_for`.
///
/// Whenever the client library waits for an unresponsive node, it also holds up the requests to all other nodes.
/// `seeds` is `None` for the application's own client.
pub(crate) async fn connect(
    client: &ClusterClient,
    seeds: Option<Seeds>,
    request_timeout: Duration,
    ttl: Duration,
    retry_for: Duration,
) -> RedisResult<ClusterConnection> {
    let started = time::Instant::now();
    let mut timeout = node_timeout(request_timeout);
    loop {
        // Callers have their own timeouts, and a response to a renewal is useful until the lease expires.
        let config = ClusterConfig::new()
            .set_connection_timeout(timeout)
            .set_response_timeout(ttl.max(request_timeout));
        // The application's own client may have a resolver, which this would replace.
        let config = match seeds.clone() {
            Some(seeds) => config.set_dns_resolver(DialPacer::new(timeout, seeds)),
            None => config,
        };
        match client.get_async_connection_with_config(config).await {
            // The client library only reports the cause in the error's text.
            Err(error) if error.to_string().contains("timed out") => timeout *= 2,
            Err(error) if mentions(&error, &["AuthenticationFailed", "WRONGPASS"]) => {
                return Err(
                    (redis::ErrorKind::AuthenticationFailed, "the cluster rejected the credentials").into()
                );
            }
            connected => return connected,
        }
        if started.elapsed() >= retry_for {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
    }
}

/// Rejects seeds from different clusters. The client library picks one of them at random, so two clients could end up
/// on different clusters. Skips seeds that don't respond quickly, or that haven't joined a cluster yet.
pub(crate) async fn check_seeds(
    seeds: Vec<Client>,
    request_timeout: Duration,
    round_trip: Duration,
) -> Result<()> {
    let limit = node_timeout(request_timeout) + 4 * round_trip;
    let query = |seed: Client| async move {
        let nodes = time::timeout(limit, members_of(&seed)).await.ok()??;
        Some((seed, nodes)).filter(|(_, nodes)| nodes.has_ids())
    };
    let responses: Vec<_> = join_all(seeds.into_iter().map(query)).await.into_iter().flatten().collect();
    let Some(((first, nodes), others)) = responses.split_first() else { return Ok(()) };
    let Some((other, theirs)) = others.iter().find(|(_, theirs)| !theirs.is_same_cluster(nodes)) else {
        return Ok(());
    };
    let [first, other] = [first, other].map(|seed| seed.get_connection_info().addr().to_string());
    if !nodes.has_all_slots() || !theirs.has_all_slots() {
        let message = format!(
            "{first} and {other} have not joined the same Redis Cluster; if it is being created, try again"
        );
        return Err(Error::new(ErrorKind::Unavailable, message).without_effect());
    }
    let message = format!(
        "{first} and {other} belong to different Redis Clusters, which could both grant the same lock; list \
         the nodes of only one cluster"
    );
    Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
}
