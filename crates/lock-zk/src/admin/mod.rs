//! Finds out who holds a lock: the first node of its queue, or all readers ahead of the first writer.

mod evict;
mod list;

use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::try_join_all;
use lock_core::{
    Evict, Eviction, FencingToken, HolderPage, Identity, Key, LockHolder, Result,
    backend::{InspectAsync, add_ticket_counts},
};
use zookeeper_client::{Client, Stat};

use crate::{
    client::connection::Connection,
    protocol::{names::EntryName, node_data::parse_ttl, permit_names::is_ticket, slot::foreign_node_error},
    store::ZkStore,
};

/// A node whose claim holds a key, or the placeholder of such a node.
pub(crate) struct HeldNode {
    pub(crate) name: EntryName,
    pub(crate) data: String,
    stat: Stat,
}

impl InspectAsync for ZkStore {
    async fn holder(&self, key: &Key) -> Result<Option<LockHolder>> {
        let (connection, client) = self.admin_connection().await?;
        let mut holder: Option<LockHolder> =
            self.holder_in(&connection, &client, &self.prefix.queue(key), usize::MAX).await?;
        self.count_tickets(holder.as_mut_slice()).await;
        Ok(holder)
    }

    async fn holders(&self, after: Option<&str>) -> Result<HolderPage> {
        InspectAsync::holders_with_prefix(self, "", after).await
    }

    async fn holders_with_prefix(&self, prefix: &str, after: Option<&str>) -> Result<HolderPage> {
        let mut page = self.page(prefix, after).await?;
        self.count_tickets(&mut page.holders).await;
        Ok(page)
    }

    async fn evict(&self, holder: &LockHolder, mode: Evict, eviction: &Eviction) -> Result<bool> {
        self.evict_holders(holder, mode, eviction).await
    }

    async fn eviction(&self, key: &Key) -> Result<Option<Eviction>> {
        let (connection, client) = self.admin_connection().await?;
        self.last_eviction(&connection, &client, key).await
    }
}

impl ZkStore {
    /// Returns the first node of `queue`, or all nodes ahead of the first writer, and the number of nodes behind them.
    pub(crate) async fn holding(
        &self,
        connection: &Connection,
        client: &Client,
        queue: &str,
    ) -> Result<(Vec<EntryName>, usize)> {
        let mut entries: Vec<EntryName> = Vec::new();
        for child in self.list(connection, client, queue).await? {
            entries.extend(EntryName::parse(&child)?);
        }
        entries.sort_unstable_by(|a, b| b.lead_over(a).cmp(&0));
        let total = entries.len();
        let readers = entries.iter().take_while(|entry| entry.is_shared()).count();
        entries.truncate(readers.max(1));
        let waiting = total - entries.len();
        Ok((entries, waiting))
    }

    /// Reads a node. Returns `None` if it has been deleted.
    pub(crate) async fn read_node(
        &self,
        connection: &Connection,
        client: &Client,
        queue: &str,
        name: EntryName,
    ) -> Result<Option<HeldNode>> {
        let node = self.get(connection, client, &format!("{queue}/{}", name.as_str())).await?;
        Ok(node.map(|(data, stat)| HeldNode { name, data, stat }))
    }

    /// Returns the holder of the key of `queue`, or its oldest reader. Starts again if that client releases the lock
    /// during the read, and returns `None` after `max_reads` such attempts.
    pub(crate) async fn holder_in(
        &self,
        connection: &Connection,
        client: &Client,
        queue: &str,
        max_reads: usize,
    ) -> Result<Option<LockHolder>> {
        for _ in 0..max_reads {
            let (names, mut waiting) = self.holding(connection, client, queue).await?;
            if names.is_empty() {
                break;
            }
            let (evicted, live): (Vec<EntryName>, Vec<EntryName>) =
                names.into_iter().partition(EntryName::is_placeholder);
            let oldest = evicted.first().into_iter().chain(live.first());
            let nodes: Vec<Option<HeldNode>> =
                try_join_all(oldest.map(|name| self.read_node(connection, client, queue, name.clone())))
                    .await?;
            // A reader that arrived after an eviction waits for the placeholders, but an earlier one holds the lock.
            let nodes: Option<Vec<HeldNode>> = nodes.into_iter().collect();
            let Some(node) = nodes.into_iter().flatten().min_by_key(|node| node.stat.czxid) else { continue };
            let mut count = live.len();
            if node.name.is_placeholder() {
                (count, waiting) = (evicted.len(), waiting + live.len());
            }
            let key: Option<Key> = queue.rsplit('/').next().and_then(Key::from_percent_encoded);
            let (Some(key), Some(token)) = (key, self.token_of(&node)) else {
                return Err(foreign_node_error(queue));
            };
            let mut eviction = Eviction::parse(&node.data);
            if node.is_evicted() && self.prefix.is_by_slot() {
                eviction = self.last_eviction(connection, client, &key).await?;
            }
            let token: FencingToken = eviction.map_or(token, |eviction| eviction.fencing_token);
            let mut holder = LockHolder::new(key, token, node.name.as_str());
            holder.since =
                u64::try_from(node.stat.mtime).ok().map(|at| UNIX_EPOCH + Duration::from_millis(at));
            holder.free_in = parse_ttl(&node.data);
            if node.is_evicted() {
                // No client renews the session of a placeholder.
                let age: Duration = holder.since.and_then(|since| since.elapsed().ok()).unwrap_or_default();
                holder.free_in = holder.free_in.map(|ttl| ttl.saturating_sub(age));
            }
            holder.waiting = Some(waiting);
            holder.readers = node.name.is_shared().then_some(count);
            holder.is_evicted = node.is_evicted();
            holder.identity = Identity::parse(&node.data).filter(|_| !holder.is_evicted);
            return Ok(Some(holder));
        }
        Ok(None)
    }

    /// Adds the tickets of each semaphore to the waiters of its permits. Skips a queue that can't be read.
    async fn count_tickets(&self, holders: &mut [LockHolder]) {
        let semaphore_of = |key: &Key| self.prefix.permit(key).map(|(semaphore, _)| semaphore);
        let count = |semaphore: String| async move {
            let children = self.read_semaphore(&semaphore).await?;
            Some(children.iter().filter(|child| is_ticket(child)).count())
        };
        add_ticket_counts(holders, semaphore_of, count).await;
    }

    /// Lists the children of a semaphore's node. Unlike `admin_connection`, this doesn't renew the session, because the
    /// caller has just done that.
    async fn read_semaphore(&self, path: &str) -> Option<Vec<String>> {
        let session = self.admin_session.get(&self.ensemble).await.ok()?;
        let connection = session.connection().await.ok()?;
        let client = connection.client().ok()?;
        self.list(&connection, &client, path).await.ok()
    }

    /// Returns the fencing token of a node, or `None` if this crate didn't create it.
    pub(crate) fn token_of(&self, node: &HeldNode) -> Option<FencingToken> {
        if self.prefix.is_by_slot() {
            return crate::movable::token_of(&node.name, &node.data, node.stat.czxid);
        }
        u64::try_from(node.stat.czxid).ok().map(FencingToken::new)
    }
}

impl HeldNode {
    /// Returns whether this is the placeholder of an evicted holder. Earlier versions gave placeholders random names.
    pub(crate) fn is_evicted(&self) -> bool {
        self.name.is_placeholder() || Eviction::parse(&self.data).is_some()
    }
}
