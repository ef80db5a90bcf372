//! An open connection that has not been handed to the caller yet.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use tokio::{task::AbortHandle, time};
use tokio_postgres::{AsyncMessage, Client, Connection, Error, SimpleQueryMessage, SimpleQueryRow, Socket};

use super::connector::Stream;
use crate::protocol::lineage::Lineage;

/// How long a session that isn't needed has to log out.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The role of a host, from the least to the most preferred.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Standby,
    /// A primary on which this user's transactions are read-only by default.
    ReadOnlyPrimary,
    /// A former primary that has started again has an earlier timeline than the current one.
    Primary {
        timeline: Option<String>,
    },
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
        let Some(row) = self.query_row(QUERY).await? else { return Ok(Role::Standby) };
        match (row.try_get(0)?, row.try_get(1)?) {
            (Some("f"), Some("off")) => {}
            (Some("f"), _) => return Ok(Role::ReadOnlyPrimary),
            _ => return Ok(Role::Standby),
        }
        let timeline: Option<String> = match self.query_row(&Lineage::query()).await {
            Ok(row) => row.and_then(|row| Some(Lineage::split(row.get(0)?)?.1.to_owned())),
            // The server hides its lineage.
            Err(error) if error.as_db_error().is_some() => None,
            Err(error) => return Err(error),
        };
        Ok(Role::Primary { timeline })
    }

    async fn query_row(&mut self, sql: &str) -> Result<Option<SimpleQueryRow>, Error> {
        let mut query = pin!(self.client.simple_query(sql));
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
        Ok(response.into_iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        }))
    }

    /// Logs out in the background, so that the server logs no error.
    pub(super) fn close(self) {
        tokio::spawn(time::timeout(CLOSE_TIMEOUT, self.connection));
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
