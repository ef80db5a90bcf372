//! The queue of a semaphore.
//!
//! A permit is an ordinary lock with its own queue, and ZooKeeper can't read many queues in one request. Each semaphore
//! therefore has a container node whose children summarize it: a sequential *ticket* for each waiting caller, and a
//! *marker* for each entry in the queue of one of its permits. All of them are ephemeral.

pub(crate) mod blockers;
mod markers;
mod tickets;
mod watch;

use std::convert::Infallible;

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BoxFuture, Effect, OwnerId, PermitMirror, PermitRecord, Semaphore, TicketStore, TicketsAdded},
};

use crate::{client::session::Session, store::ZkStore};

impl TicketStore<Session> for ZkStore {
    fn read<'a>(
        &'a self,
        session: &'a Session,
        semaphore: &'a Semaphore,
    ) -> BoxFuture<'a, Result<Vec<PermitRecord>>> {
        Box::pin(async move {
            let connection = session.connection().await?;
            let read = self.read_permits(&connection, &self.prefix.semaphore(semaphore.name())).await;
            read.map_err(|error| unsupported_if_denied(self.classify(error)))
        })
    }

    fn watch<'a>(
        &'a self,
        session: &'a Session,
        semaphore: &'a Semaphore,
        mirror: &'a PermitMirror,
    ) -> BoxFuture<'a, Result<Infallible>> {
        Box::pin(async move {
            self.check_persistent_watches().await?;
            let connection = session.connection().await?;
            let watched =
                self.watch_permits(&connection, &self.prefix.semaphore(semaphore.name()), mirror).await;
            watched.map_err(|error| unsupported_if_denied(self.classify(error)))
        })
    }

    fn add<'a>(
        &'a self,
        session: &'a Session,
        semaphore: &'a Semaphore,
        tickets: &'a [OwnerId],
    ) -> BoxFuture<'a, Result<TicketsAdded>> {
        Box::pin(async move {
            let connection = match session.connection().await {
                Ok(connection) => connection,
                Err(error) if error.kind() == ErrorKind::Closed => return Err(error),
                Err(_) => return Ok(TicketsAdded::SessionOver),
            };
            self.add_tickets(session, &connection, semaphore, tickets)
                .await
                // The session may still list some of the tickets, so `remove` has to follow.
                .map_err(|error| unsupported_if_denied(error.with_effect(Effect::Possible)))?;
            Ok(TicketsAdded::Queued(Effect::None))
        })
    }

    /// Ignores `delayed`, because the session itself tracks which requests had no response.
    fn remove<'a>(
        &'a self,
        session: &'a Session,
        semaphore: &'a Semaphore,
        tickets: &'a [OwnerId],
        _delayed: Effect,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.remove_tickets(session, semaphore, tickets).await.map_err(unsupported_if_denied)?;
            session.tickets.forget(tickets, self.ticket_len(&self.prefix.semaphore(semaphore.name())));
            Ok(())
        })
    }
}

/// Lets a small semaphore work without its queue if this user isn't allowed to use that node.
fn unsupported_if_denied(error: Error) -> Error {
    if error.kind() != ErrorKind::Auth {
        return error;
    }
    let message = "permission denied for the queue of a semaphore with more than 64 permits; check the \
                         credentials, and give all of its clients `cdr` on each other's nodes (acl= in the URL)";
    Error::new(ErrorKind::Unsupported, message).with_source(error)
}
