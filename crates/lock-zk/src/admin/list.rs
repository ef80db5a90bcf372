//! Lists the held locks, one page at a time.
//!
//! ZooKeeper can only return all children of a node in one response. The first page therefore fetches the names of all
//! queues, and the locker stores them for the following pages. A cursor identifies the stored names, so a cursor from
//! another listing or locker fetches them again and misses no key.

use std::sync::Arc;

use futures_util::future::try_join_all;
use lock_core::{
    Key, Result,
    inspect::{HolderPage, LockHolder},
};
use zookeeper_client::Client;

use crate::{
    client::connection::Connection,
    protocol::names,
    store::{Listing, ZkStore},
};

/// The number of queues on a page. They are read concurrently, so a page takes only a few round trips.
const PAGE_SIZE: usize = 256;

/// How often a page reads a queue whose holder changes during the read. Such a key may be left out of a listing.
const MAX_READS: usize = 2;

impl ZkStore {
    /// Returns the holders of the keys that start with `prefix`, from the cursor `after` on.
    pub(crate) async fn page(&self, prefix: &str, after: Option<&str>) -> Result<HolderPage> {
        let (connection, client) = self.admin_connection().await?;
        let (id, last) = after.and_then(|after| after.split_once(':')).unwrap_or_default();
        let stored: Option<Arc<Listing>> = self.listing.lock().clone().filter(|listing| listing.id == id);
        let listing: Arc<Listing> = match stored {
            Some(listing) => listing,
            None => {
                let queues: Vec<String> = self.queues(&connection, &client, prefix).await?;
                Arc::new(Listing { id: format!("{:016x}", rand::random::<u64>()), queues })
            }
        };
        let rest: &[String] =
            &listing.queues[listing.queues.partition_point(|queue| queue.as_str() <= last)..];
        let (queues, rest) = rest.split_at(rest.len().min(PAGE_SIZE));
        let holders: Vec<Option<LockHolder>> =
            try_join_all(queues.iter().map(|queue| self.holder_in(&connection, &client, queue, MAX_READS)))
                .await?;
        let next: Option<String> =
            queues.last().filter(|_| !rest.is_empty()).map(|last| format!("{}:{last}", listing.id));
        if next.is_some() {
            *self.listing.lock() = Some(listing);
        } else {
            self.listing.lock().take_if(|stored| stored.id == listing.id);
        }
        Ok(HolderPage::new(holders.into_iter().flatten().collect(), next))
    }

    async fn queues(&self, connection: &Connection, client: &Client, prefix: &str) -> Result<Vec<String>> {
        let mut parents: Vec<String> = vec![self.prefix.path().to_owned()];
        if self.prefix.is_by_slot() {
            let slots: String = self.prefix.slots();
            parents = self.list(connection, client, &slots).await?;
            parents.iter_mut().for_each(|slot| *slot = format!("{slots}/{slot}"));
        }
        let children: Vec<Vec<String>> =
            try_join_all(parents.iter().map(|parent| self.list(connection, client, parent))).await?;
        let start: String = Key::new(prefix).map(|start| names::encoded(&start)).unwrap_or_default();
        let mut queues: Vec<String> = Vec::new();
        for (parent, names) in parents.iter().zip(children) {
            // Nodes whose names start with a dot are not queues.
            let names = names.iter().filter(|name| !name.starts_with('.') && name.starts_with(&start));
            queues.extend(names.map(|name| format!("{parent}/{name}")));
        }
        queues.sort_unstable();
        Ok(queues)
    }
}
