//! A node in which an application stores text next to its locks.

use std::{fmt, future::Future};

use futures_util::TryFutureExt;
use lock_core::{Error, ErrorKind, Options, Result, backend::with_timeout};
use zookeeper_client::{Client, CreateMode, Error as ZkError};

use crate::{
    client::{Ensemble, connection::Connection},
    config::Target,
    error,
};

/// A node that stores text, such as the shard map of `lock-sharded`. Each call opens its own session.
pub struct TextNode {
    ensemble: Ensemble,
    path: String,
}

impl TextNode {
    /// Refers to the node at the absolute `path`, under the chroot of `target`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the target or the path is invalid.
    pub fn new(target: Target, path: impl Into<String>) -> Result<Self> {
        let path = path.into();
        if path.len() < 2 || !path.starts_with('/') || path.ends_with('/') {
            let message =
                format!("{path:?} is not a valid node path; expected an absolute path such as /shop/map");
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        Ok(Self { ensemble: Ensemble::new(target, Options::default().check()?, None)?, path })
    }

    /// Returns the path of the node.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Reads the text that the servers agree on. Returns `None` if the node does not exist.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if the servers don't respond, or [`ErrorKind::Auth`] if the user isn't allowed to
    /// read the node.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn read(&self) -> Result<Option<Vec<u8>>> {
        Ok(self.read_versioned().await?.map(|(text, _)| text))
    }

    /// Like [`read`](Self::read), but also returns the node's version for [`replace`](Self::replace).
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn read_versioned(&self) -> Result<Option<(Vec<u8>, i32)>> {
        let connection = self.ensemble.open().await?;
        let request = async {
            connection.check_quorum().await?;
            match connection.client()?.get_data(&self.path).await {
                Ok((text, stat)) => Ok(Some((text, stat.version))),
                Err(ZkError::NoNode) => Ok(None),
                Err(error) => Err(error),
            }
        };
        let read = self.execute(&connection, request).await;
        self.ensemble.close(connection);
        read
    }

    /// Writes the text, and creates the node and its parents if necessary.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the text may or may not have been written.
    pub async fn write(&self, text: &[u8]) -> Result<()> {
        let connection = self.ensemble.open().await?;
        let request = async { self.put(&*connection.client()?, text).await };
        let written = self.execute(&connection, request).await;
        self.ensemble.close(connection);
        written
    }

    /// Writes the text if the node still has this version, and returns whether it did. A node that is deleted and
    /// created again starts over at version 0.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the text may or may not have been written.
    pub async fn replace(&self, text: &[u8], version: i32) -> Result<bool> {
        let connection = self.ensemble.open().await?;
        let request = async {
            match connection.client()?.set_data(&self.path, text, Some(version)).await {
                Err(ZkError::BadVersion | ZkError::NoNode) => Ok(false),
                written => written.map(|_| true),
            }
        };
        let written = self.execute(&connection, request).await;
        self.ensemble.close(connection);
        written
    }

    async fn put(&self, client: &Client, text: &[u8]) -> Result<(), ZkError> {
        let persistent = CreateMode::Persistent.with_acls(self.ensemble.acls());
        loop {
            match client.set_data(&self.path, text, None).await {
                Err(ZkError::NoNode) => {}
                put => return put.map(drop),
            }
            match client.create(&self.path, text, &persistent).await {
                Ok(_) => return Ok(()),
                Err(ZkError::NodeExists) => {}
                Err(ZkError::NoNode) => match self.path.rsplit_once('/') {
                    Some((parent, _)) if !parent.is_empty() => client.mkdir(parent, &persistent).await?,
                    _ => return Err(ZkError::NoNode),
                },
                Err(error) => return Err(error),
            }
        }
    }

    async fn execute<T>(
        &self,
        connection: &Connection,
        request: impl Future<Output = Result<T, ZkError>> + Send,
    ) -> Result<T> {
        let response = connection
            .drive_until(request)
            .map_err(|error| error::request_error(error, self.ensemble.target()));
        with_timeout(self.ensemble.timing().request_timeout(), response).await
    }
}

impl fmt::Debug for TextNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextNode").field("path", &self.path).finish_non_exhaustive()
    }
}
