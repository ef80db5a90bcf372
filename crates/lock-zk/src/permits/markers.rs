//! Creates and deletes the marker that accompanies each entry in the queue of a permit.
//!
//! The requests for a marker are pipelined with those for its entry. A missing marker is harmless (see `blockers.rs`),
//! but a leftover marker blocks its permit, so it is cleaned up as reliably as the entry.

use std::sync::Arc;

use futures_util::future::join;
use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::{Claim, Effect, Entered, Position},
};
use zookeeper_client::{Client, CreateMode};

use crate::{
    admin::HeldNode,
    client::{connection::Connection, session::Session},
    protocol::{names, permit_names::Child},
    store::{ZkStore, create_nodes::QueueNode, entry::QueueEntry},
};

impl ZkStore {
    /// Adds `claim` to the queue of a permit, together with its marker.
    pub(crate) async fn enter_marked(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
        marker: String,
    ) -> Result<Entered<QueueEntry>> {
        let (marked, entered) =
            join(self.mark(connection, &marker), self.enter_queue(session, connection, claim)).await;
        if let Err(error) = &marked {
            tracing::debug!(%error, marker, "cannot mark a permit as held; other clients will try it in vain");
        }
        match entered {
            Ok(Entered::Queued { mut entry, token, position }) => {
                if let Some(ticket) = claim.ticket() {
                    debug_assert_eq!(position, Position::First, "a claim with a ticket doesn't wait");
                    session.tickets.start_delete(connection, ticket);
                }
                *entry.marker.lock() = Some(marker);
                entry.created_semaphore = marked.unwrap_or(false);
                Ok(Entered::Queued { entry, token, position })
            }
            Ok(Entered::Busy(Effect::None)) => {
                let is_clean = self.unmark(connection, &marker).await.is_ok();
                Ok(Entered::Busy(if is_clean { Effect::None } else { Effect::Possible }))
            }
            Err(error) if error.effect() == Effect::None => match self.unmark(connection, &marker).await {
                Ok(()) => Err(error),
                Err(_) => Err(Error::new(error.kind(), "cannot acquire the permit").with_source(error)),
            },
            // The cleanup of the claim deletes the marker.
            entered => entered,
        }
    }

    /// Creates the marker, and returns whether that also created the node of its semaphore.
    async fn mark(&self, connection: &Connection, marker: &str) -> Result<bool> {
        let client = self.client(connection)?;
        let ephemeral = CreateMode::Ephemeral.with_acls(self.ensemble.acls());
        let (parent, _) = marker.rsplit_once('/').expect("a marker is under the node of its semaphore");
        let create = || connection.response(connection.send(|| client.create(marker, &[], &ephemeral)));
        let created = self.create_in(connection, &client, parent, false, create).await?;
        Ok(matches!(created, Some((_, QueueNode::Created))))
    }

    pub(crate) async fn unmark(&self, connection: &Connection, marker: &str) -> Result<()> {
        match self.delete(connection, marker).await {
            // If the semaphore's node belongs to another user, the marker was not created either.
            Err(error) if error.kind() == ErrorKind::Auth => {
                let client = self.client(connection)?;
                let node = connection.response(connection.send(|| client.check_stat(marker))).await;
                node.map_err(|error| self.classify(error))?.map_or(Ok(()), |_| Err(error))
            }
            deleted => deleted.map(drop),
        }
    }

    /// Deletes the markers of evicted `nodes`, because their holders may be unable to.
    pub(crate) async fn unmark_evicted(
        &self,
        connection: &Connection,
        client: &Client,
        key: &Key,
        nodes: &[HeldNode],
    ) -> Result<()> {
        let Some((parent, _)) = self.prefix.permit(key) else { return Ok(()) };
        // The evicted node may itself be a placeholder, which has only part of the owner ID.
        let evicted: Vec<String> = nodes.iter().map(|node| names::placeholder(node.name.as_str())).collect();
        for name in self.list(connection, client, &parent).await? {
            let Some(Child::Marker { owner, .. }) = Child::parse(&name) else { continue };
            let start: String = names::placeholder(&owner.to_string());
            if evicted.iter().any(|node| node.starts_with(&start)) {
                self.delete(connection, &format!("{parent}/{name}")).await?;
            }
        }
        Ok(())
    }
}

impl QueueEntry {
    /// Deletes the marker of an entry that another client has deleted, because the application may keep its guard for a
    /// long time. This doesn't wait for the response: the release deletes the marker again.
    pub(crate) fn abandon_marker(&self, connection: &Connection) {
        let marker: Option<String> = self.marker.lock().take();
        if let (Some(marker), Ok(client)) = (marker, connection.client()) {
            drop(connection.send(|| client.delete(&marker, None)));
        }
    }
}
