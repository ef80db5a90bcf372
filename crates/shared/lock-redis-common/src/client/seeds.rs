//! Finds out to which Redis Cluster a node belongs.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use redis::{Client, Value};
use tokio::time;

use crate::{
    client::dial,
    config::{
        members::{KnownMembers, Members},
        server::tcp_address,
    },
};

/// The nodes in the URL, and the members of the cluster that they led to.
#[derive(Clone)]
pub(crate) struct Seeds {
    pub(super) clients: Vec<Client>,
    pub(super) known: Arc<KnownMembers>,
}

impl Seeds {
    /// Returns the address of a seed that belongs to another working cluster, to which new lockers would connect.
    pub(super) async fn find_foreign(&self, limit: Duration) -> Option<String> {
        let known = self.known.get();
        let check = async |seed: &Client| {
            let members = time::timeout(limit, members_of(seed)).await.ok()??;
            let is_foreign = members.has_all_slots() && !known.may_have_become(&members);
            is_foreign.then(|| seed.get_connection_info().addr().to_string())
        };
        let is_unknown = |seed: &&Client| {
            tcp_address(seed).is_some_and(|(host, port)| !known.addresses.contains(&(host.to_owned(), port)))
        };
        let mut checks = Vec::new();
        for seed in self.clients.iter().filter(is_unknown) {
            checks.push(check(seed));
        }
        join_all(checks).await.into_iter().flatten().next()
    }

    /// Returns whether this is the address of a seed that is no known member, and that reports another cluster.
    pub(super) async fn is_foreign(&self, host: &str, port: u16) -> bool {
        let seed = self.clients.iter().find(|seed| tcp_address(seed) == Some((host, port)));
        let Some(seed) = seed else { return false };
        let known = self.known.get();
        known.has_ids()
            && !known.addresses.contains(&(host.to_owned(), port))
            && members_of(seed).await.is_some_and(|members| !known.is_same_cluster(&members))
    }
}

/// Asks one node for the members of its cluster.
pub(super) async fn members_of(node: &Client) -> Option<Members> {
    let mut connection = dial::connect(node.clone()).await.ok()?;
    let ranges: Vec<Vec<Value>> =
        redis::cmd("CLUSTER").arg("SLOTS").query_async(&mut connection).await.ok()?;
    Members::parse(&ranges)
}
