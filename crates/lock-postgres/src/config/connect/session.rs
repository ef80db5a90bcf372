//! An open connection that has not been handed to the caller yet.

use std::{future::poll_fn, pin::pin, task::Poll};

use tokio::task::AbortHandle;
use tokio_postgres::{AsyncMessage, Client, Connection, Error, SimpleQueryMessage, Socket};

use super::connector::Stream;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    /// A primary on which this user's transactions are read-only by default.
    ReadOnlyPrimary,
    Standby,
}

/// No task drives the connection yet, so dropping a session closes its socket even if the server hangs.
pub(super) struct Session {
    client: Client,
    connection: Connection<Socket, Stream>,
    /// The messages that arrived before [`start`](Self::start).
    early: Vec<AsyncMessage>,
}

impl Session {
    pub(super) fn new((client, connection): (Client, Connection<Socket, Stream>)) -> Self {
        Self { client, connection, early: Vec::new() }
    }

    pub(super) async fn role(&mut self) -> Result<Role, Error> {
        const QUERY: &str =
            "SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('transaction_read_only')";
        let mut query = pin!(self.client.simple_query(QUERY));
        let response: Vec<SimpleQueryMessage> = poll_fn(|context| {
            if let Poll::Ready(response) = query.as_mut().poll(context) {
                return Poll::Ready(response);
            }
            while let Poll::Ready(Some(message)) = self.connection.poll_message(context) {
                self.early.push(message?);
            }
            Poll::Pending
        })
        .await?;
        for message in &response {
            if let SimpleQueryMessage::Row(row) = message {
                return Ok(match (row.try_get(0)?, row.try_get(1)?) {
                    (Some("f"), Some("off")) => Role::Primary,
                    (Some("f"), _) => Role::ReadOnlyPrimary,
                    _ => Role::Standby,
                });
            }
        }
        Ok(Role::Standby)
    }

    /// Spawns the task that drives the connection until the client is dropped or the connection fails.
    pub(super) fn start(
        self,
        on_message: impl Fn(Option<AsyncMessage>) + Send + 'static,
    ) -> (Client, AbortHandle) {
        let Self { client, mut connection, early } = self;
        let task = tokio::spawn(async move {
            for message in early {
                on_message(Some(message));
            }
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                on_message(Some(message));
            }
            on_message(None);
        });
        (client, task.abort_handle())
    }
}
