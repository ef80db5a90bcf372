//! The record of the last run under a key: a node of its own, which outlives the queue of the key.

use lock_core::{Key, Result};
use zookeeper_client::{CreateMode, Error as ZkError, MultiWriter};

use crate::{
    client::connection::{ANY_VERSION, Connection},
    store::ZkStore,
};

impl ZkStore {
    /// Puts `text` in the place of the record of `key`, if the node at `held` exists. Returns whether it does.
    ///
    /// The name of `held` is never used again, so a copy of the request that comes after the release changes nothing.
    pub(crate) async fn put_record(
        &self,
        connection: &Connection,
        held: &str,
        key: &Key,
        text: &str,
    ) -> Result<bool> {
        let is_held = |changes: &mut MultiWriter<'_>| changes.add_check_version(held, ANY_VERSION);
        self.put_text(connection, &self.prefix.record(key), text, is_held).await
    }

    /// Puts `text` in the place of what `node` keeps, in one step with the changes that `first` adds. Returns `false`,
    /// and changes nothing, if there is no node for the first of them.
    pub(crate) async fn put_text(
        &self,
        connection: &Connection,
        node: &str,
        text: &str,
        first: impl Fn(&mut MultiWriter<'_>) -> Result<(), ZkError>,
    ) -> Result<bool> {
        let persistent = CreateMode::Persistent.with_acls(self.ensemble.acls());
        let mut is_there = true;
        loop {
            // The node is replaced, since users need no right to write into nodes.
            let put = connection.multi(|changes| {
                first(changes)?;
                if is_there {
                    changes.add_delete(node, None)?;
                }
                if text.is_empty() { Ok(()) } else { changes.add_create(node, text.as_bytes(), &persistent) }
            });
            match put.await.map_err(|error| self.failed(error))? {
                None => return Ok(true),
                Some((0, ZkError::NoNode)) => return Ok(false),
                Some((_, ZkError::NoNode | ZkError::NodeExists)) => is_there = !is_there,
                Some((_, error)) => return Err(self.failed(error)),
            }
        }
    }

    pub(crate) async fn get_record(&self, connection: &Connection, key: &Key) -> Result<Option<String>> {
        let record = self.prefix.record(key);
        // The server of this session may lag behind that of the holder before. After a vote, whatever its outcome, the
        // server shows all that was agreed on before. `Connection::vote` would not do: if the caller dropped this
        // future, that vote would count as unanswered, and the connection would be given up.
        connection.check(&record, ANY_VERSION).await.map_err(|error| self.failed(error))?;
        let client = connection.client().map_err(|error| self.failed(error))?;
        match connection.answer(client.get_data(&record)).await {
            Ok((text, _)) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
            Err(ZkError::NoNode) => Ok(None),
            Err(error) => Err(self.failed(error)),
        }
    }
}
