//! Waits for a lock by watching the entry directly ahead in its queue, and detects the loss of a claim's own entry.

use std::sync::Arc;

use lock_core::{
    Error, ErrorKind, Result,
    backend::{Position, Predecessor},
};
use tokio::time;

use crate::{
    protocol::{names, txn},
    store::{EtcdStore, Session, entry::Entry},
};

impl EtcdStore {
    /// Waits on the session's watch stream until the predecessor is gone, without polling.
    ///
    /// The read that follows is needed even if the predecessor was first. etcd doesn't order the events of different
    /// watches, so the waiter may not have been notified yet that its own entry was deleted earlier (model W15).
    pub(super) async fn wait_for_predecessor(
        &self,
        session: &Session,
        entry: &Entry,
        predecessor: &Predecessor,
    ) -> Result<Position> {
        // A name that isn't UTF-8 was converted lossily, so a watch would report it as gone.
        let owner = predecessor.name.strip_prefix(names::queue_of(&entry.name));
        if owner.is_some_and(|owner| owner.contains(char::REPLACEMENT_CHARACTER)) {
            let message = format!(
                "cannot wait for the etcd key {:?}, which is not UTF-8; choose another lock name",
                predecessor.name
            );
            return Err(Error::new(ErrorKind::UnsafeConfig, message));
        }
        let gone = session.watches.watch(&predecessor.name, entry.created, entry.is_near).gone().await?;
        let since = gone.max(entry.created);
        let response = if predecessor.is_first {
            self.client
                .read_since(since, |serializable| {
                    txn::read_entry(&entry.name, entry.slot.as_ref(), serializable)
                })
                .await?
        } else {
            let read = |serializable| {
                txn::read_position(&entry.name, entry.created, entry.slot.as_ref(), serializable)
            };
            self.client.read_since(since, read).await?
        };
        let position = txn::position(&response, entry.created, entry.slot.as_ref())?;
        if position == Position::First {
            self.record_grant(session, entry);
        }
        Ok(position)
    }

    /// Waits until `entry` is deleted or evicted.
    pub(super) async fn wait_until_gone(&self, session: &Session, entry: &Entry) {
        // A holder that isn't allowed to watch still holds the lock, and the permission may be restored.
        while session.watches.watch_held(&entry.name, entry.created, session.lease).gone().await.is_err() {
            time::sleep(self.client.background().max_retry_delay()).await;
        }
    }

    /// Updates the time in the entry of a named locker that has waited, so that operators see when it got the lock.
    /// This happens in the background, because the lock doesn't depend on it.
    fn record_grant(&self, session: &Session, entry: &Entry) {
        if self.name.is_none() || entry.slot.is_some() {
            return;
        }
        let rewrite = txn::rewrite(&entry.name, entry.created, session.lease, &self.holder_info());
        let endpoints = Arc::clone(self.client.background());
        self.runtime.spawn(async move {
            if let Err(error) = endpoints.transact(&|| rewrite.clone()).await.into_result() {
                tracing::debug!(%error, "cannot store the time of a grant; the lock's age will include the wait");
            }
        });
    }
}
