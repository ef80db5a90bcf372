//! Creates and deletes the tickets of a session.

use std::{mem, sync::Arc};

use futures_util::future::{OptionFuture, join, join_all, try_join_all};
use lock_core::{
    Result,
    backend::{OwnerId, Semaphore},
};
use zookeeper_client::{CreateMode, Error as ZkError};

use crate::{
    client::{connection::Connection, session::Session, tickets::State},
    protocol::permit_names::{Child, ticket_stem},
    store::ZkStore,
};

/// The most bytes by which a ticket's share of the session's paths exceeds the path of its semaphore.
const TICKET_LEN: usize = 64;

impl ZkStore {
    /// Creates those of the tickets that don't exist yet, in order.
    pub(super) async fn add_tickets(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        semaphore: &Semaphore,
        ids: &[OwnerId],
    ) -> Result<()> {
        let client = self.client(connection)?;
        let parent: String = self.prefix.semaphore(semaphore.name());
        let mut missing: Vec<(OwnerId, String)> =
            ids.iter().map(|id| (*id, ticket_stem(&parent, *id, semaphore.count()))).collect();
        let is_repeat = session.tickets.insert(ids, self.ticket_len(&parent))?;
        if is_repeat {
            let found: Vec<String> = self.find_tickets(session, connection, &parent, ids).await?;
            missing.retain(|(_, stem)| !found.iter().any(|path| path.starts_with(stem)));
        }
        let ephemeral = CreateMode::EphemeralSequential.with_acls(self.ensemble.acls());
        let mut create_parent = None;
        loop {
            let created = async {
                let requests = || missing.iter().map(|(_, stem)| client.create(stem, &[], &ephemeral));
                connection.send(|| join_all(requests().map(|request| connection.response(request)))).await
            };
            // The requests are pipelined, because the servers can remove an empty parent during a slow round trip.
            let (has_parent, responses): (Option<Result<_>>, Vec<_>) =
                join(OptionFuture::from(create_parent), created).await;
            let mut failure = None;
            for ((id, stem), response) in mem::take(&mut missing).into_iter().zip(responses) {
                match response {
                    Ok((_, sequence)) => session.tickets.set(id, State::At(format!("{stem}{sequence}"))),
                    Err(ZkError::NoNode) => missing.push((id, stem)),
                    Err(error) => {
                        // Listing the nodes to find this ticket could be denied too.
                        if error == ZkError::NoAuth {
                            session.tickets.forget(&[id], self.ticket_len(&parent));
                        }
                        failure.get_or_insert(error);
                    }
                }
            }
            if let Some(error) = failure {
                return Err(self.classify(error));
            }
            if missing.is_empty() {
                return Ok(());
            }
            has_parent.transpose()?;
            create_parent = Some(self.create_queue(connection, &client, &parent));
        }
    }

    pub(super) async fn remove_tickets(
        &self,
        session: &Session,
        semaphore: &Semaphore,
        ids: &[OwnerId],
    ) -> Result<()> {
        let connection = session.connection().await?;
        let parent: String = self.prefix.semaphore(semaphore.name());
        let mut paths = Vec::new();
        let mut unknown = Vec::new();
        let mut responses = Vec::new();
        for id in ids {
            match session.tickets.take(*id) {
                Some(State::At(path)) => paths.push(path),
                Some(State::Unknown) => unknown.push(*id),
                Some(State::Deleting(response)) => responses.push(response),
                None => {}
            }
        }
        if !unknown.is_empty() {
            paths.extend(self.find_tickets(session, &connection, &parent, &unknown).await?);
        }
        try_join_all(paths.iter().map(|path| self.delete(&connection, path))).await?;
        for response in responses {
            match response.await {
                Ok(()) | Err(ZkError::NoNode) => {}
                Err(error) => return Err(self.classify(error)),
            }
        }
        Ok(())
    }

    /// Returns the paths of the tickets with these IDs. As in `find_and_delete`, the quorum check ensures that every
    /// earlier request of the session has either taken effect or never will.
    async fn find_tickets(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        parent: &str,
        ids: &[OwnerId],
    ) -> Result<Vec<String>> {
        session.check_quorum_batched(connection).await.map_err(|error| self.classify(error))?;
        let client = self.client(connection)?;
        let mut names: Vec<String> = self.list(connection, &client, parent).await?;
        names
            .retain(|name| matches!(Child::parse(name), Some(Child::Ticket { id, .. }) if ids.contains(&id)));
        Ok(names.iter().map(|name| format!("{parent}/{name}")).collect())
    }

    pub(super) fn ticket_len(&self, parent: &str) -> usize {
        self.ensemble.chroot().len() + parent.len() + TICKET_LEN
    }
}
