//! Deletes the queues that this locker has created, once it no longer uses them.
//!
//! The servers delete empty queues too, but by default only 10,000 per minute, so an application with a key per order
//! would fill their memory. Deleting a queue is always safe: it fails unless the queue is empty, tokens are transaction
//! IDs, and the run history is a separate node.

use std::sync::Arc;

use futures_util::future::try_join_all;
use tokio::{task::JoinHandle, time};
use zookeeper_client::Error as ZkError;

use crate::{
    client::connection::Connection,
    store::{ZkStore, created_queues::BATCH_BYTES},
};

impl ZkStore {
    /// Records that this locker has left `queue`. `is_ours` means that it had created the queue for that entry.
    pub(super) fn left_queue(&self, connection: &Arc<Connection>, queue: &str, is_ours: bool) {
        // Another library may depend on its queues, and has its own way to remove them.
        if self.prefix.foreign.is_some() {
            return;
        }
        let mut created = self.created.lock();
        created.connection = Arc::downgrade(connection);
        created.record(queue, is_ours);
        let Some(unused) = created.take_unused(|| self.recent.are_shared()) else { return };
        drop(created);
        unused.iter().for_each(|queue| self.recent.remove(queue));
        self.spawn_deletion(Arc::clone(connection), unused.into_iter().collect());
    }

    /// Deletes the remaining queues when the locker is closed. This isn't worth a long wait for the servers.
    pub(super) async fn sweep_all(&self) {
        let Some(connection) = self.created.lock().connection.upgrade() else { return };
        let deletion = self.spawn_deletion(connection, self.created.lock().take_all());
        let timeout = self.ensemble.timing().request_timeout() / 4;
        // The caller's executor may have no timers.
        let _ = self.ensemble.runtime().spawn(async move { time::timeout(timeout, deletion).await }).await;
    }

    /// Deletes `queues` in the background, one batch at a time. Whatever this misses is left to the servers.
    fn spawn_deletion(&self, connection: Arc<Connection>, queues: Vec<String>) -> JoinHandle<()> {
        let longest = queues.iter().map(String::len).max().unwrap_or(1) + self.ensemble.chroot().len();
        self.ensemble.runtime().spawn(async move {
            for batch in queues.chunks(BATCH_BYTES.div_ceil(longest)) {
                if let Err(error) = delete_if_empty(&connection, batch.iter().collect()).await {
                    return tracing::debug!(%error, "cannot delete unused queues; leaving them to the servers");
                }
            }
        })
    }
}

async fn delete_if_empty(connection: &Connection, mut queues: Vec<&String>) -> Result<(), ZkError> {
    for _ in 0..3 {
        let deleted =
            connection.multi(|changes| queues.iter().try_for_each(|queue| changes.add_delete(queue, None)));
        match deleted.await? {
            None => break,
            // The whole transaction has failed, and more queues may be in use or gone.
            Some((_, ZkError::NotEmpty | ZkError::NoNode)) => {}
            Some((_, error)) => return Err(error),
        }
        let client = connection.client()?;
        let reads: Vec<_> =
            queues.iter().map(|queue| connection.response(client.check_stat(queue))).collect();
        let mut nodes = try_join_all(reads).await?.into_iter();
        queues.retain(|_| nodes.next().flatten().is_some_and(|node| node.num_children == 0));
        if queues.is_empty() {
            break;
        }
    }
    Ok(())
}
