//! Makes the nodes of queues, and the nodes above them.

use lock_core::Result;
use zookeeper_client::{Client, CreateMode, CreateOptions, Error as ZkError};

use crate::{client::connection::Connection, error, protocol::names, store::ZkStore};

impl ZkStore {
    /// Makes the node of a queue. Returns `false` if the queue is in a slot that was never open here: only a mover
    /// makes the node of a slot.
    ///
    /// Servers remove an empty queue only if the queue has ever contained a node, and the caller may vanish before it
    /// adds its node. So one change makes the queue together with a first node, and deletes that node.
    pub(crate) async fn make_queue(
        &self,
        connection: &Connection,
        client: &Client,
        queue: &str,
    ) -> Result<bool> {
        let container = CreateMode::Container.with_acls(self.ensemble.acls());
        let persistent = CreateMode::Persistent.with_acls(self.ensemble.acls());
        let first = format!("{queue}/first");
        loop {
            let made = connection.multi(|changes| {
                changes.add_create(queue, &[], &container)?;
                changes.add_create(&first, &[], &persistent)?;
                changes.add_delete(&first, None)
            });
            match made.await.map_err(|error| self.failed(error).without_effect())? {
                None | Some((0, ZkError::NodeExists)) => return Ok(true),
                Some((0, ZkError::NoNode)) if self.prefix.is_by_slot() => return Ok(false),
                Some((0, ZkError::NoNode)) => {
                    self.make(connection, client, self.prefix.path(), &container).await?;
                }
                Some((_, error)) => return Err(self.failed(error).without_effect()),
            }
        }
    }

    /// Makes a node, and the missing nodes above. The node of the prefix states the format of everything below.
    pub(crate) async fn make(
        &self,
        connection: &Connection,
        client: &Client,
        path: &str,
        options: &CreateOptions<'_>,
    ) -> Result<()> {
        let made = async {
            // From below: a user who may make nodes in an existing node may have no rights above that node.
            let mut missing = vec![path];
            while let Some(node) = missing.last() {
                let data = if *node == self.prefix.path() { names::format() } else { String::new() };
                match (client.create(node, data.as_bytes(), options).await, node.rsplit_once('/')) {
                    (Ok(_) | Err(ZkError::NodeExists), _) => drop(missing.pop()),
                    (Err(ZkError::NoNode), Some((above, _))) if !above.is_empty() => missing.push(above),
                    (Err(error), _) => return Err(error),
                }
            }
            Ok(())
        };
        match connection.answer(made).await {
            Ok(()) => Ok(()),
            Err(ZkError::NoNode) => Err(error::no_chroot(self.ensemble.addresses())),
            Err(error) => Err(self.failed(error).without_effect()),
        }
    }
}
