//! The identity of a sharded locker, which is stored once per session.
//!
//! It can't be in the entries, because earlier versions can't parse anything after the epoch in a sharded entry.

use lock_core::{
    Error, Identity, Result,
    backend::{restart_timeout, with_timeout},
};
use zookeeper_client::{Client, CreateMode, Error as ZkError};

use crate::{
    client::{connection::Connection, session::Session},
    store::ZkStore,
};

impl ZkStore {
    /// Stores the identity for a new session, if the locker is sharded and has a name. Only fails if another attempt
    /// may succeed.
    pub(crate) async fn name_session(&self, session: &Session) -> Result<()> {
        let Some(identity) = self.name.as_ref().filter(|_| self.prefix.is_by_slot()) else { return Ok(()) };
        let timeout = self.ensemble.timing().request_timeout();
        match with_timeout(timeout, self.create_name(session, identity)).await {
            Err(error) if !error.is_transient() => {
                warn(&error);
                Ok(())
            }
            result => result.map_err(Error::without_effect),
        }
    }

    async fn create_name(&self, session: &Session, identity: &Identity) -> Result<()> {
        let connection = session.connection().await?;
        let client = self.client(&connection)?;
        let path = self.prefix.session_name(connection.session().id().0);
        let text = identity.to_text();
        let ephemeral = CreateMode::Ephemeral.with_acls(self.ensemble.acls());
        let container = CreateMode::Container.with_acls(self.ensemble.acls());
        loop {
            match connection.response(client.create(&path, text.as_bytes(), &ephemeral)).await {
                // The session may still be in use when the first slot is opened here.
                Err(ZkError::NoNode) => {
                    self.create_with_parents(&connection, &client, self.prefix.path(), &container).await?;
                }
                Err(error @ ZkError::QuotaExceeded) => {
                    warn(&self.classify(error));
                    return Ok(());
                }
                created => return created.map(drop).map_err(|error| self.classify(error)),
            }
        }
    }

    /// Returns the identity that was stored for `session`.
    pub(crate) async fn session_identity(
        &self,
        connection: &Connection,
        client: &Client,
        session: i64,
    ) -> Result<Option<Identity>> {
        restart_timeout();
        let node = self.get(connection, client, &self.prefix.session_name(session)).await?;
        Ok(node.and_then(|(text, _)| Identity::parse(&text)))
    }
}

fn warn(error: &Error) {
    tracing::warn!(%error, "cannot store the name of this process on the server; others may not see it");
}
