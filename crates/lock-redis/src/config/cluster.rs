//! How to connect to a Redis Cluster, and whether all seeds belong to the same cluster.

use std::{collections::HashSet, time::Duration};

use futures_util::future::join_all;
use lock_core::{Error, ErrorKind, Result};
use redis::{
    Client, FromRedisValue, RedisResult, Value,
    cluster::{ClusterClient, ClusterConfig},
    cluster_async::ClusterConnection,
};
use tokio::time;

/// Returns how long to wait for a node, if a request may take `request_timeout`.
fn for_each(request_timeout: Duration) -> Duration {
    (request_timeout / 5).clamp(Duration::from_millis(250), Duration::from_secs(1))
}

/// Connects to all nodes that answer soon. If no node does, gives all nodes more time.
///
/// While the library waits for a silent node, now or later, the requests to all other nodes wait too.
pub(crate) async fn connect(
    client: &ClusterClient,
    request_timeout: Duration,
) -> RedisResult<ClusterConnection> {
    let mut each = for_each(request_timeout);
    loop {
        let config = ClusterConfig::new().set_connection_timeout(each).set_response_timeout(request_timeout);
        match client.get_async_connection_with_config(config).await {
            // The library reports a timeout as a text only.
            Err(error) if error.to_string().contains("timed out") => each *= 2,
            connected => return connected,
        }
    }
}

/// Refuses seeds of several clusters: the client library chooses a cluster by chance, and another client may get
/// another. Seeds that do not answer soon, or know no cluster yet, are skipped.
pub(crate) async fn check_seeds(seeds: Vec<Client>, request_timeout: Duration) -> Result<()> {
    let ask = |seed: Client| async move {
        let nodes = time::timeout(for_each(request_timeout), nodes_by(&seed)).await.ok()?.ok()?;
        Some((seed, nodes)).filter(|(_, nodes)| !nodes.is_empty())
    };
    let told: Vec<_> = join_all(seeds.into_iter().map(ask)).await.into_iter().flatten().collect();
    let Some(((first, nodes), others)) = told.split_first() else { return Ok(()) };
    let Some((other, _)) = others.iter().find(|(_, theirs)| theirs.is_disjoint(nodes)) else { return Ok(()) };
    let [first, other] = [first, other].map(|seed| seed.get_connection_info().addr().to_string());
    let message = format!(
        "{first} and {other} belong to different Redis Clusters, which could both grant the same lock; list \
         the nodes of only one cluster"
    );
    Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
}

/// Returns the ids of the nodes that have slots, as the node behind `client` knows them.
async fn nodes_by(client: &Client) -> RedisResult<HashSet<String>> {
    let mut connection = client.get_multiplexed_async_connection().await?;
    let ranges: Vec<Vec<Value>> = redis::cmd("CLUSTER").arg("SLOTS").query_async(&mut connection).await?;
    // Each range has the first and the last slot, and then nodes: address, port, id.
    let id = |node| Vec::<Value>::from_redis_value(node).ok()?.into_iter().nth(2);
    let ids = ranges.into_iter().flat_map(|range| range.into_iter().skip(2)).filter_map(id);
    Ok(ids.filter_map(|id| String::from_redis_value(id).ok()).filter(|id| !id.is_empty()).collect())
}
