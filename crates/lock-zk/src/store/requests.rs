//! Single requests whose errors are already classified. A missing node is not an error for any of them.

use std::sync::Arc;

use lock_core::{Error, Result, backend::Released};
use zookeeper_client::{Client, Error as ZkError, Stat};

use crate::{
    client::{connection::Connection, listings::Children},
    error,
    store::ZkStore,
};

impl ZkStore {
    pub(crate) fn classify(&self, error: ZkError) -> Error {
        if error == ZkError::NoAuth {
            self.ensemble.identities.record_denial();
        }
        if self.prefix.foreign.is_some() {
            return error::foreign_request_error(error, self.ensemble.target());
        }
        error::request_error(error, self.ensemble.target())
    }

    /// Returns the library's client, or fails if the session was closed.
    pub(crate) fn client(&self, connection: &Connection) -> Result<Arc<Client>> {
        connection.client().map_err(|error| self.classify(error))
    }

    /// Lists the children of `path`. A missing node has none.
    pub(crate) async fn list(
        &self,
        connection: &Connection,
        client: &Client,
        path: &str,
    ) -> Result<Vec<String>> {
        match connection.response(client.list_children(path)).await {
            Err(ZkError::NoNode) => Ok(Vec::new()),
            names => names.map_err(|error| self.classify(error)),
        }
    }

    /// Like [`list`](Self::list), but concurrent callers may share a request, which is then sent later.
    pub(crate) async fn list_queue(&self, connection: &Connection, queue: &str) -> Result<Children> {
        let client = self.client(connection)?;
        match connection.children(queue, connection.start_listing(&client, queue)).await {
            Err(ZkError::NoNode) => Ok(Children::default()),
            names => names.map_err(|error| self.classify(error)),
        }
    }

    /// Returns the data and the metadata of a node.
    pub(crate) async fn get(
        &self,
        connection: &Connection,
        client: &Client,
        path: &str,
    ) -> Result<Option<(String, Stat)>> {
        match connection.response(client.get_data(path)).await {
            Ok((data, stat)) => Ok(Some((String::from_utf8_lossy(&data).into_owned(), stat))),
            Err(ZkError::NoNode) => Ok(None),
            Err(error) => Err(self.classify(error)),
        }
    }

    /// Returns the metadata of a node.
    pub(crate) async fn stat(
        &self,
        connection: &Connection,
        client: &Client,
        path: &str,
    ) -> Result<Option<Stat>> {
        connection.response(client.check_stat(path)).await.map_err(|error| self.classify(error))
    }

    /// Deletes a node. Returns [`Released::NotOwner`] if it didn't exist.
    pub(crate) async fn delete(&self, connection: &Connection, path: &str) -> Result<Released> {
        let client = self.client(connection)?;
        match connection.response(connection.send(|| client.delete(path, None))).await {
            Ok(()) => Ok(Released::Freed),
            Err(ZkError::NoNode) => Ok(Released::NotOwner),
            Err(error) => Err(self.classify(error)),
        }
    }
}
