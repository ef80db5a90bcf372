//! Sends statements to the server, and retries those that are safe to retry.
//!
//! The row of a key has all that is needed to reject a delayed request (`setup.sql`, `undo.sql`), so nothing here
//! depends on the order in which connections deliver requests.

pub(crate) mod batch;
pub(crate) mod connection;
pub(crate) mod listen;
pub(crate) mod pool;
pub(crate) mod table;

use std::{sync::Arc, time::Duration};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{Effect, runtime_ended},
};
use tokio::{sync::Semaphore, task::JoinSet, time};
use tokio_postgres::Row;

use crate::{
    client::{
        connection::{Connection, Param},
        pool::Connections,
        table::Table,
    },
    error::{self, ErrorClass},
    protocol::statements::{Kind, Statement},
};

/// How many times a request is retried after the server rolled it back because of concurrent transactions.
const MAX_ROLLBACKS: usize = 20;

/// How many requests other than renewals are in flight on the main connection. The server executes them in order, so
/// this limits how long a renewal queues, however many tasks are waiting for locks.
const MAX_IN_FLIGHT: usize = 64;

/// How many of those permits a request takes behind a pooler, where each request ahead of a renewal costs a round trip.
const PERMITS_BEHIND_POOLER: u32 = 8;

type Outcome = Result<Vec<Row>, tokio_postgres::Error>;

/// A locker's client for its PostgreSQL server.
pub(crate) struct Server {
    pub(crate) connections: Connections,
    name: String,
    request_timeout: Duration,
    in_flight: Arc<Semaphore>,
}

pub(crate) struct Response {
    pub(crate) rows: Vec<Row>,
    /// Whether the request was sent more than once, and an earlier copy may have been executed too.
    pub(crate) resent: bool,
}

impl Server {
    pub(crate) fn new(connections: Connections, name: String, request_timeout: Duration) -> Self {
        Self { connections, name, request_timeout, in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    pub(crate) fn table(&self) -> &Table {
        self.connections.table()
    }

    /// Fails if the functions in the database are too old for `feature`. They may have been upgraded since the table
    /// was last checked, so this checks again if that was at least `max_age` ago.
    pub(crate) async fn require_current_functions(&self, feature: &str, max_age: Duration) -> Result<()> {
        if self.table().age_if_outdated().is_some_and(|age| age >= max_age) {
            self.connections.recheck_table().await?;
        }
        self.table().age_if_outdated().map_or(Ok(()), |_| Err(self.table().outdated_error(feature)))
    }

    /// Sends a statement. It is retried after a rollback, which has changed nothing, and once after an unknown outcome,
    /// which the response then reports.
    ///
    /// If the future is dropped, the statement may still be executed, now or later.
    pub(crate) async fn query(
        &self,
        statement: &Statement,
        params: impl Into<Arc<[Param]>>,
    ) -> Result<Response> {
        let params: Arc<[Param]> = params.into();
        let mut resent = false;
        let mut redirected = false;
        let mut rechecked = false;
        let mut rollbacks: usize = 0;
        let mut extra: Option<Arc<Connection>> = self.connections.extra(statement.kind);
        loop {
            let effect = |error: Error| if resent { error.with_effect(Effect::Possible) } else { error };
            extra.take_if(|extra| !extra.is_usable());
            let connection: Arc<Connection> = match &extra {
                Some(extra) => Arc::clone(extra),
                None => self.connections.main_or_fallback().await.map_err(effect)?,
            };
            let cancelled_waits: u64 = connection.cancelled_standby_waits();
            let in_flight = connection.track(self.request_timeout);
            let outcome: Outcome = match extra {
                Some(_) if connection.owns_session => connection.query(&statement.text, &params).await,
                // A caller that stops polling would keep all other requests off a pooled connection.
                Some(_) => self.query_in_background(&connection, statement, &params, 0).await?,
                None => {
                    let permits: u32 = match statement.kind {
                        Kind::Renewal => 0,
                        _ if connection.owns_session => 1,
                        _ => PERMITS_BEHIND_POOLER,
                    };
                    self.query_in_background(&connection, statement, &params, permits).await?
                }
            };
            in_flight.finish();
            let needs_standby = matches!(statement.kind, Kind::Durable | Kind::Renewal);
            let error: tokio_postgres::Error = match outcome {
                // The commit may be missing on the standby. A retry writes the row again, and waits again.
                Ok(_) if needs_standby && connection.cancelled_standby_waits() != cancelled_waits => {
                    if resent {
                        let message: &str = "the wait for the synchronous standby was cancelled, so the request took \
                                             effect on the primary but may be lost in a failover; check the standby";
                        return Err(Error::new(ErrorKind::Unavailable, message).with_server(&self.name));
                    }
                    resent = true;
                    continue;
                }
                Ok(rows) => return Ok(Response { rows, resent }),
                Err(error) => error,
            };
            match error::classify(&error) {
                ErrorClass::RolledBack if rollbacks < MAX_ROLLBACKS => rollbacks += 1,
                ErrorClass::ReadOnly if !redirected => {
                    redirected = true;
                    connection.abandon();
                }
                ErrorClass::Missing if !rechecked => {
                    rechecked = true;
                    self.connections.recheck_table().await.map_err(effect)?;
                }
                ErrorClass::Unknown if !resent => {
                    tracing::debug!(%error, server = self.name, "the connection was interrupted; retrying");
                    resent = true;
                    connection.abandon();
                }
                _ => return Err(effect(error::request_error(error, &self.name))),
            }
        }
    }

    /// Sends a statement whose outcome does not matter, without waiting for it.
    pub(crate) fn send_and_forget(self: &Arc<Self>, statement: &Statement, params: Vec<Param>) {
        let server = Arc::clone(self);
        let statement = statement.clone();
        self.connections.runtimes.background().spawn(async move {
            let _ = time::timeout(server.request_timeout, server.query(&statement, params)).await;
        });
    }

    /// Runs the request in a task, so that a caller that stops polling cannot block the renewals behind it. The task
    /// first waits for that many `permits` of [`MAX_IN_FLIGHT`].
    async fn query_in_background(
        &self,
        connection: &Arc<Connection>,
        statement: &Statement,
        params: &Arc<[Param]>,
        permits: u32,
    ) -> Result<Outcome> {
        let connection = Arc::clone(connection);
        let sql = Arc::clone(&statement.text);
        let params = Arc::clone(params);
        let limit: Option<Arc<Semaphore>> = (permits > 0).then(|| Arc::clone(&self.in_flight));
        let request = async move {
            let _permit = match &limit {
                Some(limit) => limit.acquire_many(permits).await.ok(),
                None => None,
            };
            connection.query(&sql, &params).await
        };
        // Dropping the set cancels the task.
        let mut task: JoinSet<Outcome> = JoinSet::new();
        task.spawn_on(request, self.connections.runtimes.background());
        task.join_next()
            .await
            .and_then(Result::ok)
            .ok_or_else(|| runtime_ended().with_effect(Effect::Possible))
    }
}
