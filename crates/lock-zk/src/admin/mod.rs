//! Finds out who holds a lock: the first node of its queue, or all readers ahead of the first writer.

pub(crate) mod evict;
pub(crate) mod list;

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures_util::future::{join_all, try_join_all};
use lock_core::{
    Evict, Eviction, FencingToken, HolderPage, Identity, Key, LockHolder, Result, backend::InspectAsync,
};
use zookeeper_client::{Client, Error as ZkError, Stat};

use crate::{
    client::{connection::Connection, session::Session},
    protocol::{names::EntryName, permit_names::is_ticket, slot::foreign},
    store::ZkStore,
};

/// What the data of a node tells after who made it: the session timeout, in milliseconds.
const TTL: &str = "ttl ";

/// A node whose claim holds a key, or the placeholder of such a node.
pub(crate) struct HeldNode {
    pub(crate) name: EntryName,
    pub(crate) data: String,
    stat: Stat,
}

impl InspectAsync for ZkStore {
    async fn holder(&self, key: &Key) -> Result<Option<LockHolder>> {
        let (connection, client) = self.asked().await?;
        let mut holder: Option<LockHolder> =
            self.holder_in(&connection, &client, &self.prefix.queue(key), usize::MAX).await?;
        self.count_tickets(holder.as_mut_slice()).await;
        Ok(holder)
    }

    async fn holders(&self, after: Option<&str>) -> Result<HolderPage> {
        InspectAsync::holders_with_prefix(self, "", after).await
    }

    async fn holders_with_prefix(&self, prefix: &str, after: Option<&str>) -> Result<HolderPage> {
        let mut page: HolderPage = self.page(prefix, after).await?;
        self.count_tickets(&mut page.holders).await;
        Ok(page)
    }

    async fn evict(&self, holder: &LockHolder, how: Evict, eviction: &Eviction) -> Result<bool> {
        self.end_hold(holder, how, eviction).await
    }

    async fn eviction(&self, key: &Key) -> Result<Option<Eviction>> {
        let (connection, client) = self.asked().await?;
        self.last_eviction(&connection, &client, key).await
    }
}

impl ZkStore {
    /// Returns the data of a new node without a slot: what a holder says of itself now, or nothing.
    pub(crate) fn introduction(&self, session: &Session) -> Vec<u8> {
        self.name.clone().map_or_else(Vec::new, |mut identity| {
            identity.since = SystemTime::now();
            with_ttl(identity.to_text(), session.granted()).into_bytes()
        })
    }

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
        entries.sort_unstable_by(|one, other| other.lead_over(one).cmp(&0));
        let (total, readers) = (entries.len(), entries.iter().take_while(|entry| entry.is_shared()).count());
        entries.truncate(readers.max(1));
        let waiting: usize = total - entries.len();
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
        match connection.answer(client.get_data(&format!("{queue}/{}", name.as_str()))).await {
            Ok((data, stat)) => {
                Ok(Some(HeldNode { name, data: String::from_utf8_lossy(&data).into_owned(), stat }))
            }
            Err(ZkError::NoNode) => Ok(None),
            Err(error) => Err(self.failed(error)),
        }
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
            let mut count: usize = live.len();
            if node.name.is_placeholder() {
                (count, waiting) = (evicted.len(), waiting + live.len());
            }
            let key: Option<Key> = queue.rsplit('/').next().and_then(Key::from_percent_encoded);
            let (Some(key), Some(token)) = (key, self.token_of(&node)) else { return Err(foreign(queue)) };
            let mut eviction: Option<Eviction> = Eviction::parse(&node.data);
            if node.is_evicted() && self.prefix.is_by_slot() {
                eviction = self.last_eviction(connection, client, &key).await?;
            }
            let token: FencingToken = eviction.map_or(token, |eviction| eviction.fencing_token);
            let mut holder: LockHolder = LockHolder::new(key, token, node.name.as_str());
            holder.since =
                u64::try_from(node.stat.mtime).ok().map(|at| UNIX_EPOCH + Duration::from_millis(at));
            holder.free_in = ttl_in(&node.data);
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
        let mut semaphores: HashMap<String, Vec<&mut LockHolder>> = HashMap::new();
        for holder in holders {
            if let Some((semaphore, _)) = self.prefix.permit(&holder.key) {
                semaphores.entry(semaphore).or_default().push(holder);
            }
        }
        let mut reads = Vec::new();
        for (semaphore, permits) in semaphores {
            reads.push(async move {
                let Some(children) = self.read_semaphore(&semaphore).await else { return };
                let tickets: usize = children.iter().filter(|child| is_ticket(child)).count();
                for permit in permits {
                    permit.waiting = permit.waiting.map(|waiting: usize| waiting + tickets);
                }
            });
        }
        join_all(reads).await;
    }

    /// Lists the children of a semaphore's node. Unlike `asked`, this saves the request that renews the session,
    /// because the caller has just sent it.
    async fn read_semaphore(&self, path: &str) -> Option<Vec<String>> {
        let session: Arc<Session> = self.asking.get(&self.ensemble).await.ok()?;
        let connection: Arc<Connection> = session.connection().await.ok()?;
        let client: Arc<Client> = connection.client().ok()?;
        self.list(&connection, &client, path).await.ok()
    }

    /// Returns the token of a hold; `None` if the node is not ours.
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

pub(crate) fn with_ttl(data: String, timeout: Duration) -> String {
    format!("{data}{TTL}{}\n", timeout.as_millis())
}

/// Returns the timeout of the session of a node, if its data tells.
pub(crate) fn ttl_in(data: &str) -> Option<Duration> {
    let told = data.lines().find_map(|line| line.strip_prefix(TTL));
    told?.parse().ok().map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_of_a_node_tells_who_and_for_how_long() {
        let me = Identity::here("billing").with_reason("ttl 7");
        let data = with_ttl(me.to_text(), Duration::from_secs(4));
        assert_eq!((Identity::parse(&data), ttl_in(&data)), (Some(me), Some(Duration::from_secs(4))));
        assert_eq!(ttl_in(""), None);
    }
}
