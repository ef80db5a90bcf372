//! Follows the members of a Redis Cluster. The client library forgets them when its connection is replaced.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::backend::with_step_timeout;
use redis::{Client, ErrorKind, RedisResult, Value};
use tokio::time;

use crate::{
    client::{
        SharedNode,
        cluster::node_timeout,
        seeds::{Seeds, members_of},
    },
    config::{
        Target, TargetKind,
        members::{KnownMembers, Members},
        server::with_address,
    },
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// How long the known members must be gone before a seed in another cluster is trusted.
const REBUILT_AFTER: Duration = Duration::from_secs(60);

/// Returns a node that responds and is still part of the cluster.
///
/// Any address may have been given to another cluster, which has other locks, so the node must report a remembered ID.
/// Only if none has done so for a while, a seed is trusted, because the cluster may have been rebuilt. Until then, this
/// fails, so that the caller doesn't fall back to the seeds either.
pub(crate) async fn find_member(
    seeds: &[Client],
    known: &KnownMembers,
    request_timeout: Duration,
) -> RedisResult<Option<Client>> {
    let previous = &known.get();
    let head_start = node_timeout(request_timeout);
    let foreign_seed = &OnceLock::new();
    let ask = |node: Client, is_seed: bool| async move {
        let members = with_step_timeout(request_timeout.max(head_start), members_of(&node)).await??;
        if previous.may_have_become(&members) {
            return Some((node, members));
        }
        if is_seed {
            foreign_seed.get_or_init(|| (node, members));
        }
        None
    };
    let mut responses = FuturesUnordered::new();
    for seed in seeds {
        responses.push(ask(seed.clone(), true));
    }
    let mut found = time::timeout(head_start, first_some(&mut responses)).await.ok().flatten();
    if found.is_none() {
        let Some(seed) = seeds.first() else { return Ok(None) };
        for (host, port) in &previous.addresses {
            responses.push(ask(with_address(seed, host.clone(), *port)?, false));
        }
        found = first_some(&mut responses).await;
    }
    if let (None, Some((seed, _))) = (&found, foreign_seed.get()) {
        check_rebuilt(seed, known)?;
    }
    let Some((node, members)) = found.or_else(|| foreign_seed.get().cloned()) else { return Ok(None) };
    known.set(members);
    Ok(Some(node))
}

fn check_rebuilt(seed: &Client, known: &KnownMembers) -> RedisResult<()> {
    let seed = seed.get_connection_info().addr().to_string();
    match known.record_replacement() {
        Some(gone_for) if gone_for >= REBUILT_AFTER => {
            tracing::warn!(
                seed,
                "switching to another Redis Cluster, because the known nodes have been gone for a minute"
            );
            known.set_foreign_seed(None);
            return Ok(());
        }
        Some(_) => {}
        None => tracing::warn!(
            seed,
            "a node in the URL now belongs to another Redis Cluster; this locker switches to it unless a known node \
             responds within a minute"
        ),
    }
    Err((ErrorKind::ClusterConnectionNotFound, "only another cluster responds, at", seed).into())
}

async fn first_some<T>(responses: &mut FuturesUnordered<impl Future<Output = Option<T>>>) -> Option<T> {
    loop {
        if let Some(found) = responses.next().await? {
            return Some(found);
        }
    }
}

/// Stops grants and renewals for as long as a node in the URL belongs to another cluster.
async fn check_seeds(node: &SharedNode) {
    let find = |target: Target| async move {
        let TargetKind::Cluster { seeds, .. } = &*target.kind else { return Ok(None) };
        Ok(Seeds { clients: seeds.clone(), known: Arc::clone(&target.members) }
            .find_foreign(REFRESH_INTERVAL)
            .await)
    };
    if let Ok((seed, _)) = node.connector.target.log_in(node.connector.request_timeout, find).await {
        node.connector.target.members.set_foreign_seed(seed);
    }
}

/// Reads the members periodically, until the node is dropped.
pub(super) async fn refresh_members(shared: Weak<SharedNode>) {
    let mut previous = Members::default();
    while let Some(node) = shared.upgrade() {
        let live = node.connections.lock().any_live();
        if let Some(live) = live {
            let known = &node.connector.target.members;
            let slots =
                async { live.connection.query::<Vec<Vec<Value>>>(redis::cmd("CLUSTER").arg("SLOTS")).await };
            match time::timeout(REFRESH_INTERVAL, slots).await {
                Ok(Ok(ranges)) => match Members::parse(&ranges) {
                    Some(members) if known.get().may_have_become(&members) => {
                        // The client library stays connected to a node that has left, and would take its hash slots
                        // from there even after that node has joined another cluster.
                        if !members.includes(&previous) {
                            node.connections.lock().retire_all_if_live(live.id, node.ttl);
                        }
                        previous.clone_from(&members);
                        known.set(members);
                    }
                    // The connection reaches another cluster, through a node that has been moved there.
                    Some(_) => drop(node.connections.lock().discard(live.id)),
                    None => {}
                },
                // The client library would keep trying the old password.
                Ok(Err(error)) if node.needs_login(&live, &error) => {
                    node.connections.lock().discard(live.id);
                }
                _ => {}
            }
        }
        check_seeds(&node).await;
        drop(node);
        time::sleep(REFRESH_INTERVAL).await;
    }
}
