//! Deletes nodes, either to release a lock or to clean up after a failed or cancelled acquire.

use std::sync::Arc;

use lock_core::{
    Key, Result,
    backend::{Claim, Released},
};

use crate::{
    client::{batch::NodeChange, connection::Connection, session::Session},
    protocol::names,
    store::{ZkStore, entry::QueueEntry},
};

impl ZkStore {
    /// Deletes the node of `claim`. If it was evicted, deletes its placeholder, which is no longer needed because the
    /// holder has stopped using the lock.
    pub(super) async fn leave_queue(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
        entry: Option<&QueueEntry>,
    ) -> Result<Released> {
        let Some(entry) = entry else { return self.find_and_delete(session, connection, claim).await };
        let released = self.delete_batched(session, connection, claim.key(), entry.path()).await?;
        if released == Released::NotOwner {
            let placeholder = format!("{}/{}", entry.queue, names::placeholder(entry.name.as_str()));
            self.delete(connection, &placeholder).await?;
        }
        self.left_queue(connection, &entry.queue, entry.created_queue);
        Ok(released)
    }

    /// Deletes every node that `claim` created.
    ///
    /// Another server may have executed the create, so the current one is only guaranteed to show it after a quorum
    /// check. A `sync` is not sufficient, because the leader responds to it before pending proposals are committed.
    ///
    /// The create can't be executed later. Servers reject requests from a connection that the session has left, and
    /// requests that were still queued for that connection are never sent.
    async fn find_and_delete(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
    ) -> Result<Released> {
        let queue = self.prefix.queue(claim.key());
        session.check_quorum_batched(connection).await.map_err(|error| self.classify(error))?;
        let children = self.list_queue(connection, &queue).await?;
        let mut released = Released::NotOwner;
        for child in children.iter().filter(|child| names::is_created_by(child, claim.owner())) {
            let path = format!("{queue}/{child}");
            released = self.delete_batched(session, connection, claim.key(), path).await?;
            self.left_queue(connection, &queue, names::may_start_queue(child));
        }
        Ok(released)
    }

    /// Deletes the node of a claim for `key`, possibly in a batch with changes to other queues.
    async fn delete_batched(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        key: &Key,
        path: String,
    ) -> Result<Released> {
        match session.change_batched(connection, key, || NodeChange::Delete(path.clone())).await {
            Ok(deleted) => deleted.map(|_| Released::Freed).map_err(|error| self.classify(error)),
            Err(_in_flight) => self.delete(connection, &path).await,
        }
    }
}
