//! A single connection to the server.

use std::{
    mem,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use lock_core::{__private::Progress, Credential, Error, ErrorKind, Result};
use tokio::{
    sync::{Mutex, MutexGuard, SemaphorePermit, SetOnce},
    task::AbortHandle,
};
use tokio_postgres::{
    AsyncMessage, Client, Row, SimpleQueryMessage, Statement,
    error::SqlState,
    types::{ToSql, Type},
};

use crate::{
    client::{
        health::{Health, lock_timeout},
        prepared::Prepared,
        subscriptions::Subscriptions,
        window::Window,
    },
    config::{
        Target,
        connect::{Search, announced_process_id},
    },
    error,
    protocol::lineage::Lineage,
};

/// Describes the session.
const DESCRIBE: &str = "SELECT pg_is_in_recovery(), current_setting('transaction_read_only') = 'on', \
    current_setting('synchronous_standby_names') <> '', \
    has_table_privilege('pg_catalog.pg_locks', 'SELECT') \
    AND has_table_privilege('pg_catalog.pg_stat_activity', 'SELECT'), pg_backend_pid()";

/// The value of a statement's parameter.
pub(crate) enum Param {
    Text(String),
    Texts(Vec<String>),
    Int(i32),
}

impl Param {
    /// Returns the value with its type, so that the statement does not have to be prepared under a name.
    fn typed(&self) -> (&(dyn ToSql + Sync), Type) {
        match self {
            Self::Text(text) => (text, Type::TEXT),
            Self::Texts(texts) => (texts, Type::TEXT_ARRAY),
            Self::Int(number) => (number, Type::INT4),
        }
    }
}

impl From<&str> for Param {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// The right to send a request. Behind a pooler, no other request is in flight while this exists.
pub(crate) struct Turn<'a>(Option<MutexGuard<'a, bool>>);

pub(crate) struct Connection {
    client: Client,
    pub(super) task: AbortHandle,
    /// The provider's credential with which this connection has logged in.
    pub(super) credential: Option<Credential>,
    pub(super) process_id: i32,
    /// The server's lineage at the first check of the table, or `None` if the server hides it.
    pub(super) lineage: OnceLock<Option<Lineage>>,
    pub(super) waits_for_standby: bool,
    pub(super) may_read_activity: bool,
    window: Window,
    /// Behind a pooler, this is locked for the duration of each request. It is `false` if the last request was
    /// cancelled or failed, in which case the server may not have finished responding to it.
    is_idle: Mutex<bool>,
    /// Whether all transactions run in the same server session, which no other client uses. Otherwise the connection
    /// goes through a pooler, and must not leave any state in the session.
    pub(crate) owns_session: bool,
    /// `None` if a pooler was detected, whatever its declared mode.
    prepared: Option<Prepared>,
    pub(crate) is_read_only: bool,
    events: Arc<Events>,
    pub(crate) health: Health,
}

/// What the server sends outside of responses.
#[derive(Default)]
struct Events {
    closed: SetOnce<()>,
    cancelled_standby_waits: AtomicU64,
    subscriptions: Subscriptions,
}

impl Events {
    fn receive(&self, message: Option<AsyncMessage>) {
        match message {
            // The text of the warning is translated and its SQLSTATE is generic, so only its origin identifies it.
            Some(AsyncMessage::Notice(notice)) if notice.routine() == Some("SyncRepWaitForLSN") => {
                self.cancelled_standby_waits.fetch_add(1, Ordering::SeqCst);
            }
            Some(AsyncMessage::Notification(notification)) => {
                self.subscriptions.deliver(notification.channel(), notification.payload());
            }
            None => {
                let _ = self.closed.set(());
                self.subscriptions.report_closed();
            }
            _ => {}
        }
    }
}

impl Connection {
    /// Opens a connection that a task of the current runtime drives. Call [`prepare`](Self::prepare) before using it.
    pub(crate) async fn open(
        target: &Target,
        search: Search,
        timeout: Duration,
        progress: &Progress,
    ) -> Result<Self> {
        let events: Arc<Events> = Arc::default();
        let receiver = Arc::clone(&events);
        let ((client, task), credential) =
            target.connect(search, timeout, progress, move |message| receiver.receive(message)).await?;
        Ok(Self {
            client,
            task,
            credential,
            process_id: 0,
            lineage: OnceLock::new(),
            waits_for_standby: false,
            may_read_activity: false,
            window: Window::new(),
            is_idle: Mutex::new(true),
            owns_session: false,
            prepared: None,
            is_read_only: false,
            events,
            health: Health::new(),
        })
    }

    /// Checks that the server is a primary, and sets up the session if it belongs to this connection.
    pub(crate) async fn prepare(&mut self, target: &Target, request_timeout: Duration) -> Result<()> {
        let to_error = |error: tokio_postgres::Error| error::request_error(error, &target.server());
        let rows: Vec<Row> = self.query(DESCRIBE, &[]).await.map_err(to_error)?;
        let [is_standby, is_read_only, waits_for_standby, may_read_activity]: [bool; 4] =
            std::array::from_fn(|column| rows[0].get(column));
        if is_standby {
            let message = "the server is a standby, which grants no locks; connect to the primary, or list all \
                                 servers in the connection string";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        self.is_read_only = is_read_only;
        self.waits_for_standby = waits_for_standby;
        self.may_read_activity = may_read_activity;
        self.process_id = rows[0].get(4);
        // A pooler that shares sessions has to announce an ID of its own, so that it can route cancel requests.
        let is_direct = announced_process_id(&self.client).await == Some(self.process_id);
        self.owns_session = target.owns_session().unwrap_or(is_direct);
        if self.owns_session {
            // A serializable renewal conflicts with the fenced transaction that read the row, and can abort it.
            let mut sql = format!(
                "SET default_transaction_isolation = 'read committed'; SET lock_timeout = {}",
                lock_timeout(request_timeout).as_millis()
            );
            if is_direct {
                self.prepared = Some(Prepared::default());
                // As in the functions, a cached plan must use the index, however small the table was at that time. A
                // query that still needs a scan then seems very expensive, which must not trigger compilation.
                sql += "; SET enable_seqscan = off; SET jit = off";
            }
            self.client.batch_execute(&sql).await.map_err(to_error)?;
        }
        Ok(())
    }

    /// Starts to prepare `sql` on its second use. A task does that, so that no request has to wait for it.
    pub(crate) fn start_preparing(self: &Arc<Self>, sql: &Arc<str>, params: &[Param]) {
        if self.prepared.as_ref().is_some_and(|prepared| prepared.choose(sql)) {
            let types: Vec<Type> = params.iter().map(|param| param.typed().1).collect();
            let (connection, sql) = (Arc::clone(self), Arc::clone(sql));
            tokio::spawn(async move {
                if let Some(prepared) = &connection.prepared {
                    prepared.prepare(&connection.client, sql, &types).await;
                }
            });
        }
    }

    pub(crate) fn prepared(&self, sql: &str) -> Option<Statement> {
        self.prepared.as_ref()?.get(sql)
    }

    pub(super) fn hides_lineage(&self) -> bool {
        self.lineage.get() == Some(&None)
    }

    /// Runs one statement in a transaction of its own, and returns after the commit.
    ///
    /// The server's responses arrive in order, and the connection buffers few of them. So a future that is not polled
    /// can block all later requests.
    pub(crate) async fn query(&self, sql: &str, params: &[Param]) -> Result<Vec<Row>, tokio_postgres::Error> {
        self.query_in_turn(self.turn().await, sql, params).await
    }

    /// As [`query`](Self::query), for a caller that has already waited for its turn.
    pub(crate) async fn query_in_turn(
        &self,
        turn: Turn<'_>,
        sql: &str,
        params: &[Param],
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let params: Vec<_> = params.iter().map(Param::typed).collect();
        let response = if let Some(statement) = &self.prepared(sql) {
            let values: Vec<&(dyn ToSql + Sync)> = params.iter().map(|(value, _)| *value).collect();
            self.send(turn, pin!(self.client.query(statement, &values))).await
        } else {
            self.send(turn, pin!(self.client.query_typed(sql, &params))).await
        };
        let code = response.as_ref().err().and_then(tokio_postgres::Error::code);
        self.window.record_response(code == Some(&SqlState::LOCK_NOT_AVAILABLE));
        self.health.record_response();
        response
    }

    /// Runs statements that have no parameters, in one transaction.
    pub(crate) async fn execute(&self, sql: &str) -> Result<(), tokio_postgres::Error> {
        self.send(self.turn().await, self.client.batch_execute(sql)).await
    }

    /// As [`execute`](Self::execute), but returns whether the result has any rows.
    pub(crate) async fn has_rows(&self, sql: &str) -> Result<bool, tokio_postgres::Error> {
        let messages = self.send(self.turn().await, self.client.simple_query(sql)).await?;
        Ok(messages.iter().any(|message| matches!(message, SimpleQueryMessage::Row(_))))
    }

    /// Waits until there is room for a request other than a renewal. Keep the permit until the server has responded.
    pub(crate) async fn admit(&self) -> SemaphorePermit<'_> {
        self.window.admit(self.owns_session).await
    }

    /// Behind a pooler, waits until no other request is in flight.
    ///
    /// A pooler may give the server to another client as soon as a response is complete, even if it has already
    /// forwarded the beginning of the next request. The rest of that request then reaches another server, which binds
    /// its parameters to some other statement. A renewal could run as an acquire and appear to have succeeded.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        Turn(if self.owns_session { None } else { Some(self.is_idle.lock().await) })
    }

    async fn send<T>(
        &self,
        turn: Turn<'_>,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, tokio_postgres::Error> {
        let Turn(Some(mut is_idle)) = turn else { return request.await };
        if !mem::replace(&mut *is_idle, false) {
            // This is a single message, so it cannot be split, and its response follows all earlier ones.
            self.client.batch_execute("").await?;
        }
        let response = request.await?;
        *is_idle = true;
        Ok(response)
    }

    /// Counts the commits that succeeded without the confirmation of a synchronous standby, because the wait was
    /// cancelled. The count increases before the response of such a commit arrives.
    pub(crate) fn cancelled_standby_waits(&self) -> u64 {
        self.events.cancelled_standby_waits.load(Ordering::SeqCst)
    }

    pub(super) fn subscriptions(&self) -> &Subscriptions {
        &self.events.subscriptions
    }

    pub(crate) fn is_usable(&self) -> bool {
        !self.health.is_abandoned() && !self.client.is_closed()
    }

    /// Asks the server to cancel whichever statement is running when this request arrives.
    pub(crate) async fn cancel(&self, target: &Target) -> Result<(), tokio_postgres::Error> {
        target.cancel(&self.client).await
    }

    /// Closes the socket. Unlike dropping the connection, this doesn't wait for the requests in flight.
    pub(crate) fn disconnect(&self) {
        self.task.abort();
    }

    /// Logs out, so that the server logs no error. If a request is still in flight, this closes the socket instead.
    pub(crate) fn close_soon(self) {
        let task = self.task.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            task.abort();
        });
    }

    /// Waits until the connection fails or the server closes it.
    pub(crate) async fn closed(&self) {
        self.events.closed.wait().await;
    }
}
