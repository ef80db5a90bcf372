//! Creates the node of a queue, and its parents.

use futures_util::future::join;
use lock_core::Result;
use zookeeper_client::{Client, CreateMode, CreateOptions, Error as ZkError};

use crate::{
    client::connection::{Connection, RequestFuture},
    error,
    protocol::{foreign::Protocol, names},
    store::ZkStore,
};

/// The outcome of creating the node of a queue.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum QueueNode {
    Created,
    Existed,
    /// The queue is in a slot that was never open here, and only a mover creates the node of a slot.
    NoSlot,
}

impl ZkStore {
    /// Runs `create`, which adds a node to `queue`, and creates the queue if necessary. Returns `None` if
    /// [that isn't possible](QueueNode::NoSlot). If the queue probably `is_new`, this doesn't wait to find that out.
    pub(crate) async fn create_in<T, F: RequestFuture<T>>(
        &self,
        connection: &Connection,
        client: &Client,
        queue: &str,
        is_new: bool,
        create: impl Fn() -> F,
    ) -> Result<Option<(T, QueueNode)>> {
        let mut created = if is_new { Err(ZkError::NoNode) } else { create().await };
        let mut node = QueueNode::Existed;
        while matches!(created, Err(ZkError::NoNode)) {
            // The requests are pipelined, because the servers can remove the empty queue during a slow round trip.
            let both = join(self.create_queue(connection, client, queue), async { create().await });
            let (has_queue, retried) = Box::pin(both).await;
            if matches!(has_queue, Ok(QueueNode::Created)) {
                node = QueueNode::Created;
            }
            if matches!(retried, Err(ZkError::NoNode)) && has_queue? == QueueNode::NoSlot {
                return Ok(None);
            }
            created = retried;
        }
        created.map(|created| Some((created, node))).map_err(|error| self.classify(error))
    }

    /// Creates the node of a queue.
    ///
    /// Servers only remove an empty container if it has had a child, and the caller may crash before it adds one. The
    /// same transaction therefore creates and deletes a dummy child.
    pub(crate) async fn create_queue(
        &self,
        connection: &Connection,
        client: &Client,
        queue: &str,
    ) -> Result<QueueNode> {
        let container = CreateMode::Container.with_acls(self.ensemble.acls());
        let persistent = CreateMode::Persistent.with_acls(self.ensemble.acls());
        let (mode, base) = match self.prefix.foreign {
            None => (&container, self.prefix.path()),
            Some(Protocol::Curator) => (&container, queue),
            // A kazoo `Lock` creates its path only once, and fails from then on if the servers remove it.
            Some(Protocol::Kazoo) => (&persistent, queue),
        };
        let first = format!("{queue}/first");
        loop {
            let created = connection.multi(|changes| {
                changes.add_create(queue, &[], mode)?;
                changes.add_create(&first, &[], &persistent)?;
                changes.add_delete(&first, None)
            });
            match created.await.map_err(|error| self.classify(error).without_effect())? {
                None => return Ok(QueueNode::Created),
                Some((0, ZkError::NodeExists)) => return Ok(QueueNode::Existed),
                Some((0, ZkError::NoNode)) if self.prefix.is_by_slot() => return Ok(QueueNode::NoSlot),
                Some((0, ZkError::NoNode)) => {
                    self.create_with_parents(connection, client, base, mode).await?;
                }
                Some((_, error)) => return Err(self.classify(error).without_effect()),
            }
        }
    }

    /// Creates a node and any missing parents. The prefix node gets the format version as its data.
    pub(crate) async fn create_with_parents(
        &self,
        connection: &Connection,
        client: &Client,
        path: &str,
        options: &CreateOptions<'_>,
    ) -> Result<()> {
        let created = async {
            // Start with the deepest node, because the user may have no permissions above an existing parent.
            let mut missing = vec![path];
            while let Some(node) = missing.last() {
                let data = if *node == self.prefix.path() { names::format() } else { String::new() };
                let created = connection.response(client.create(node, data.as_bytes(), options)).await;
                match (created, node.rsplit_once('/')) {
                    (Ok(_) | Err(ZkError::NodeExists), _) => drop(missing.pop()),
                    (Err(ZkError::NoNode), Some((parent, _))) if !parent.is_empty() => missing.push(parent),
                    (Err(error), _) => return Err(error),
                }
            }
            Ok(())
        };
        match created.await {
            Ok(()) => Ok(()),
            Err(ZkError::NoNode) => Err(error::no_chroot(self.ensemble.addresses())),
            Err(error) => Err(self.classify(error).without_effect()),
        }
    }
}
