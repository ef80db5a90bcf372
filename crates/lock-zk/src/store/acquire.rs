//! Acquires a lock by adding a node to its queue.

use std::{sync::Arc, time::SystemTime};

use futures_util::future::OptionFuture;
use lock_core::{
    Error, ErrorKind, FencingToken, Result,
    backend::{Claim, Effect, Entered, Position, restart_timeout},
    movable::ExpectedSlot,
};
use tokio::time;
use zookeeper_client::{CreateMode, Error as ZkError};

use crate::{
    client::{
        batch::{CreatedNode, NodeChange, Snapshot},
        connection::Connection,
        listings::Listing,
        session::Session,
    },
    protocol::{
        foreign,
        names::{self, EntryName},
        node_data::with_ttl,
        slot::OpenSlot,
    },
    store::{ZkStore, create_nodes::QueueNode, entry::QueueEntry, recent_queues::Prediction},
};

impl ZkStore {
    /// Adds `claim` to the queue of its key.
    pub(crate) async fn enter_queue(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
    ) -> Result<Entered<QueueEntry>> {
        let queue = self.prefix.queue(claim.key());
        if self.prefix.foreign.is_some() {
            foreign::check_path(&queue, self.prefix.path())?;
        }
        let slot = claim.slot();
        // A migration adds copies of held locks to the queue until the slot opens. A claim that joins earlier could
        // miss one, so the slot must have been seen open first.
        if let Some(expected) = slot.filter(|expected| !expected.was_seen()) {
            return self.slot_not_open(connection, expected).await;
        }
        let open = slot.map(|expected| OpenSlot::new(&self.prefix, expected));
        let prediction = self.recent.predict(&queue);
        let created = match self
            .create_and_list(session, connection, claim, &queue, prediction, open.as_ref())
            .await?
        {
            Some((created, node)) => Some(self.entry_for(connection, &queue, created, node, open).await?),
            None => None,
        };
        let is_open = created.as_ref().is_some_and(|(_, _, snapshot)| snapshot.is_open);
        if let Some(expected) = slot.filter(|_| !is_open) {
            if let Some((entry, ..)) = created {
                self.delete(connection, &entry.path()).await.map_err(|error| {
                    let message =
                        "joined a queue in a slot that was migrated, and cannot leave it immediately";
                    Error::new(error.kind(), message).with_source(error)
                })?;
            }
            return self.slot_not_open(connection, expected).await;
        }
        let (entry, token, Snapshot { children, .. }) =
            created.expect("a node is created unless its slot is missing");
        self.recent.add(&queue, prediction, entry.created_queue);
        if let Some(protocol) = self.prefix.foreign
            && let Err(error) = foreign::check_nodes(protocol, &queue, &children)
        {
            let error = error.with_server(self.ensemble.addresses());
            let deleted = self.delete(connection, &entry.path()).await;
            return Err(if deleted.is_ok() { error.without_effect() } else { error });
        }
        let mut position = entry.locate(&children)?;
        if claim.is_shared()
            && !claim.waits()
            && position != Position::First
            && let Some(writers) = entry.failing_writers(&children)
        {
            // Boxed so that other acquires don't pay for the size of this future.
            let located = Box::pin(self.locate_after(connection, &entry, &writers)).await;
            position = located.map_err(|error| error.with_effect(Effect::Possible))?;
        }
        if claim.waits() || position == Position::First {
            return Ok(Entered::Queued { entry, token, position });
        }
        if let (Position::Behind(blocker), Some(permit)) = (&position, self.prefix.permit(claim.key())) {
            self.blockers.add(permit, format!("{queue}/{}", blocker.name));
        }
        // A failed `try_lock` deletes its node immediately, because a later cleanup would delay the waiters behind it.
        let deleted = self.delete(connection, &entry.path()).await;
        Ok(Entered::Busy(if deleted.is_ok() { Effect::None } else { Effect::Possible }))
    }

    /// Gives `writers` a moment to delete their nodes, and then reads the position of `entry` again.
    ///
    /// A reader can't ignore these nodes. A writer may list the queue after the readers ahead of it have left, and then
    /// it holds the lock.
    async fn locate_after(
        &self,
        connection: &Connection,
        entry: &QueueEntry,
        writers: &[EntryName],
    ) -> Result<Position> {
        let left = async {
            for writer in writers {
                // The listing reports any error that lasts.
                let _ = connection.deleted(&format!("{}/{}", entry.queue, writer.as_str())).await;
            }
        };
        let _ = time::timeout(self.ensemble.timing().request_timeout() / 4, left).await;
        restart_timeout();
        entry.locate(&self.list_queue(connection, &entry.queue).await?)
    }

    /// Appends a node to the queue, lists the queue, and checks that the slot is still open. Returns `None` if the
    /// slot's node doesn't exist, because the slot was never open here.
    async fn create_and_list(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
        queue: &str,
        prediction: Prediction,
        slot: Option<&OpenSlot>,
    ) -> Result<Option<(CreatedNode, QueueNode)>> {
        let client = self.client(connection)?;
        let stem = names::stem(queue, claim, self.prefix.foreign);
        let data: Vec<u8> = self.entry_data(session, slot);
        let mut _in_flight = None;
        // Another application may use the data of its queue's node, which a batch erases, and has usually created it.
        let prediction = if self.prefix.foreign.is_some() { Prediction::Unknown } else { prediction };
        let is_new = prediction == Prediction::Missing;
        if slot.is_none() && prediction != Prediction::Unknown {
            let node = || NodeChange::Create {
                stem: stem.clone(),
                data: data.clone(),
                queue: queue.to_owned(),
                is_new,
            };
            match session.change_batched(connection, claim.key(), node).await {
                Ok(changed) => {
                    let created = changed.map_err(|error| self.classify(error))?;
                    let node = if is_new { QueueNode::Created } else { QueueNode::Existed };
                    return Ok(OptionFuture::from(created).await.zip(Some(node)));
                }
                Err(in_flight) => _in_flight = Some(in_flight),
            }
        }
        let ephemeral = CreateMode::EphemeralSequential.with_acls(self.ensemble.acls());
        let check_slot = || slot.map(|slot| slot.check_open(&client));
        let create = || async {
            // The requests are pipelined. The server executes the requests of a connection in order.
            let (created, listing, slot_check) = connection.send(|| {
                let created = client.create(&stem, &data, &ephemeral);
                let listing = connection.start_listing(&client, queue);
                // The check must follow the listing, to show that the slot was open when the entry was first.
                let slot_check = if matches!(listing, Listing::Sent(_)) { check_slot() } else { None };
                (created, listing, slot_check)
            });
            let (node, sequence) = connection.response(created).await?;
            let snapshot = async {
                let children = connection.children(queue, listing).await?;
                let is_open = match slot_check.or_else(check_slot) {
                    Some(slot_check) => connection.response(slot_check).await?,
                    None => true,
                };
                Ok(Snapshot { zxid: node.czxid, children, is_open })
            };
            Ok::<_, ZkError>(CreatedNode { path: format!("{stem}{sequence}"), snapshot: snapshot.await })
        };
        self.create_in(connection, &client, queue, is_new, create).await
    }

    /// Returns the entry for a new node, together with its fencing token and the state of its queue. If the node is
    /// unusable, deletes it.
    async fn entry_for(
        &self,
        connection: &Connection,
        queue: &str,
        created: CreatedNode,
        node: QueueNode,
        slot: Option<OpenSlot>,
    ) -> Result<(QueueEntry, FencingToken, Snapshot)> {
        let CreatedNode { path, snapshot } = created;
        let Some(name) = EntryName::parse_in(&path[queue.len() + 1..], self.prefix.foreign)? else {
            let deleted = self.delete(connection, &path).await;
            let message = "this lock's queue has run out of sequence numbers; it works again after it has \
                           been empty, because ZooKeeper then deletes it; if it is persistent, delete it yourself";
            let error = Error::new(ErrorKind::Unavailable, message);
            return Err(if deleted.is_ok() { error.without_effect() } else { error });
        };
        let snapshot = match snapshot {
            Ok(snapshot) => snapshot,
            Err(error) => {
                // A user who isn't allowed to list the queue couldn't find the node later to clean it up.
                let deleted = self.delete(connection, &path).await;
                let error = self.classify(error);
                let message = "joined the lock's queue, but cannot read it";
                let error = Error::new(error.kind(), message).with_source(error);
                return Err(if deleted.is_ok() { error.without_effect() } else { error });
            }
        };
        let token = u64::try_from(snapshot.zxid).map_err(|error| {
            let message = "the server did not return the node's transaction ID; use ZooKeeper 3.5.3 or newer";
            Error::new(ErrorKind::Unsupported, message).with_source(error)
        })?;
        let entry = QueueEntry {
            foreign: self.prefix.foreign,
            created_queue: node == QueueNode::Created,
            ..QueueEntry::new(queue.to_owned(), name, slot)
        };
        Ok((entry, FencingToken::new(token), snapshot))
    }

    /// Returns the outcome for a claim that has no entry because its slot isn't open, including the slot's actual
    /// marker.
    async fn slot_not_open(
        &self,
        connection: &Connection,
        expected: ExpectedSlot,
    ) -> Result<Entered<QueueEntry>> {
        let marker = self.read_marker(connection, expected.slot()).await.map_err(Error::without_effect)?;
        Ok(Entered::NotOpen { marker, effect: Effect::None })
    }

    pub(super) fn entry_data(&self, session: &Session, slot: Option<&OpenSlot>) -> Vec<u8> {
        // A sharded entry has no identity; see `session_name.rs`.
        match slot {
            Some(slot) => slot.data(),
            // Other libraries show the data as the name of a contender.
            None if self.prefix.foreign.is_some() => Vec::new(),
            None => self.holder_info(session),
        }
    }

    /// Returns the holder's identity if it has a name, and the session timeout, for which an eviction has to wait.
    pub(crate) fn holder_info(&self, session: &Session) -> Vec<u8> {
        let identity = self.name.clone().map_or_else(String::new, |mut identity| {
            identity.since = SystemTime::now();
            identity.to_text()
        });
        with_ttl(identity, session.granted()).into_bytes()
    }
}
