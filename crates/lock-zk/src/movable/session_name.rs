//! The identity and the session timeout of a sharded locker, which are stored once per session.
//!
//! They can't be in the entries, because the storage format allows nothing after the epoch in a sharded entry.

use std::sync::atomic::Ordering;

use lock_core::{
    Result,
    backend::{restart_timeout, with_timeout},
};
use zookeeper_client::{Client, CreateMode, Error as ZkError};

use crate::{
    client::{connection::Connection, session::Session},
    store::ZkStore,
};

impl ZkStore {
    /// Stores the holder info for `session`, if the locker is sharded and hasn't done so yet. After a transient
    /// error, such as an exceeded quota, the next call tries again.
    pub(crate) async fn name_session(&self, session: &Session) {
        if !self.prefix.is_by_slot() || session.is_name_settled.load(Ordering::Relaxed) {
            return;
        }
        let timeout = self.ensemble.timing().request_timeout();
        // Boxed so that acquires don't pay for the size of this future.
        match Box::pin(with_timeout(timeout, self.create_name(session))).await {
            Ok(()) => {}
            Err(error) if error.is_transient() => return,
            Err(error) => {
                tracing::warn!(%error, "cannot store the name of this process on the server; others may not see it");
            }
        }
        session.is_name_settled.store(true, Ordering::Relaxed);
        restart_timeout();
    }

    async fn create_name(&self, session: &Session) -> Result<()> {
        let connection = session.connection().await?;
        let client = self.client(&connection)?;
        let path = self.prefix.session_name(connection.session().id().0);
        let data = self.holder_info(session);
        let ephemeral = CreateMode::Ephemeral.with_acls(self.ensemble.acls());
        let container = CreateMode::Container.with_acls(self.ensemble.acls());
        loop {
            match connection.response(client.create(&path, &data, &ephemeral)).await {
                // The session may still be in use when the first slot is opened here.
                Err(ZkError::NoNode) => {
                    self.create_with_parents(&connection, &client, self.prefix.path(), &container).await?;
                }
                Err(ZkError::NodeExists) => return Ok(()),
                created => return created.map(drop).map_err(|error| self.classify(error)),
            }
        }
    }

    /// Returns the holder info that was stored for `session`, which is empty if there is none.
    pub(crate) async fn session_info(
        &self,
        connection: &Connection,
        client: &Client,
        session: i64,
    ) -> Result<String> {
        restart_timeout();
        let node = self.get(connection, client, &self.prefix.session_name(session)).await?;
        Ok(node.map(|(text, _)| text).unwrap_or_default())
    }
}
