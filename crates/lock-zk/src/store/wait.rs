//! Waits for a lock by watching the node directly ahead in its queue.
//!
//! A waiter that knows that it is second acquires the lock as soon as it is notified of the predecessor's deletion. Any
//! other waiter must then list the queue, because the predecessor may have left without holding the lock, and that adds
//! a round trip to the handoff. A waiter therefore also watches the node ahead of its predecessor, and lists the queue
//! when that node is gone. This usually happens while the predecessor holds the lock. Model W12 checks these rules.

use lock_core::backend::{Position, Predecessor};
use tokio::time;

use crate::{
    client::connection::Connection,
    store::{QueueEntry, ZkStore},
};

impl ZkStore {
    /// Returns `true` once a listing shows that no node other than `predecessor` is ahead of `entry`. Returns `false`
    /// if `predecessor_gone` completes first or a request fails, which only means that the caller has to list the queue
    /// itself.
    ///
    /// `predecessor_gone` doesn't interrupt a listing, whose response arrives sooner than that of a new one would.
    pub(crate) async fn becomes_second(
        &self,
        connection: &Connection,
        entry: &QueueEntry,
        predecessor: &Predecessor,
        mut predecessor_gone: impl Future<Output = ()> + Unpin,
    ) -> bool {
        let Ok(client) = connection.client() else { return false };
        loop {
            let ahead: Option<String> = entry.ahead_of_predecessor.lock().clone();
            let moved_up = async {
                let Some(name) = ahead else { return Ok(()) };
                connection.deleted(&format!("{}/{name}", entry.queue)).await
            };
            tokio::select! {
                biased;
                () = &mut predecessor_gone => return false,
                moved_up = moved_up => if moved_up.is_err() { return false },
            }
            let listing = connection.response(client.list_children(&entry.queue));
            let Ok(Ok(children)) = time::timeout(self.ensemble.timing().request_timeout(), listing).await
            else {
                return false;
            };
            match entry.locate(&children) {
                Ok(Position::First) => return true,
                Ok(Position::Behind(current)) if current.name == predecessor.name => {
                    if entry.ahead_of_predecessor.lock().is_none() {
                        return current.is_first;
                    }
                }
                _ => return false,
            }
        }
    }
}
