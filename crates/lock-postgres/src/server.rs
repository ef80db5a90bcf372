//! The connections to the server, which are replaced when they fail.
//!
//! Late copies of a request are refused by what the request finds in the row of its key (`setup.sql`, `undo.sql`), so
//! nothing here depends on the order in which connections deliver.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, Effect, SharedAttempt, caller_runtime, check_format},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time};
use tokio_postgres::{
    Client, Row,
    error::SqlState,
    types::{ToSql, Type},
};

use crate::{
    FUNCTIONS,
    failure::{self, Fate},
    names::in_schema,
    setup_sql,
    target::Target,
};

/// The values of a request, each with its type, so that a statement needs no name on the server.
pub(crate) type Values<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// How long connecting may take, at the least: the server starts a process for each connection. The attempt goes on
/// when its callers give up. After so long without an acknowledgement the network counts as broken.
const PATIENCE: Duration = Duration::from_secs(2);

/// How long a server is silent before a connection is suspected to be dead, at the least.
const SUSPICIOUS: Duration = Duration::from_millis(250);

/// How often a request is sent again after the server has rolled it back because of others.
const MOST_ROLLBACKS: usize = 20;

/// A PostgreSQL server, behind a connection in the background runtime and another in that of the callers, which saves
/// each request the way through another thread.
pub(crate) struct Server {
    shared: Arc<Shared>,
    background: Lane,
    near: Option<Lane>,
}

/// What is the same for all connections.
struct Shared {
    target: Target,
    name: String,
    request_timeout: Duration,
}

/// The way to the server from a runtime. It has a single connection at a time.
struct Lane {
    runtime: Handle,
    live: Arc<Mutex<Option<Arc<Live>>>>,
    dialing: SharedAttempt<Arc<Live>>,
}

struct Live {
    client: Client,
    /// When something was last heard over the connection, in nanoseconds of a [`BootInstant`].
    heard: AtomicU64,
}

pub(crate) struct Answer {
    pub(crate) rows: Vec<Row>,
    /// Whether the request was sent more than once, and a copy without an answer may have been executed too.
    pub(crate) repeated: bool,
}

impl Server {
    /// Makes a server that is not connected yet. `background` runs on other threads than the callers.
    pub(crate) fn new(target: Target, request_timeout: Duration, background: &Handle) -> Self {
        let shared = Arc::new(Shared { name: target.server(), target, request_timeout });
        let near = caller_runtime(background).map(Lane::new);
        Self { shared, background: Lane::new(background.clone()), near }
    }

    pub(crate) fn name(&self) -> &str {
        &self.shared.name
    }

    pub(crate) fn target(&self) -> &Target {
        &self.shared.target
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.shared.request_timeout
    }

    pub(crate) fn patience(&self) -> Duration {
        self.shared.patience()
    }

    /// Returns the runtime from which most requests come.
    pub(crate) fn home(&self) -> &Handle {
        &self.near.as_ref().unwrap_or(&self.background).runtime
    }

    fn lane(&self) -> &Lane {
        let is_here = |lane: &&Lane| Handle::try_current().is_ok_and(|here| here.id() == lane.runtime.id());
        self.near.as_ref().filter(is_here).unwrap_or(&self.background)
    }

    pub(crate) async fn connect(&self) -> Result<()> {
        self.lane().live(&self.shared).await.map(drop)
    }

    /// Sends a statement. Sends it again after a rollback, which has changed nothing, and once over a new connection if
    /// the first turns out to be broken: the answer then says so.
    ///
    /// If the future is dropped, the statement may be executed or not, now or later.
    pub(crate) async fn ask(&self, statement: &str, values: &Values<'_>) -> Result<Answer> {
        let (mut repeated, mut misplaced, mut rollbacks) = (false, false, 0);
        let lane = self.lane();
        loop {
            let live = lane.live(&self.shared).await.map_err(|error| unless(repeated, error))?;
            let error = match lane.ask_over(&live, statement, values, self.shared.request_timeout).await {
                Ok(rows) => return Ok(Answer { rows, repeated }),
                Err(error) => error,
            };
            match failure::fate(&error) {
                Fate::RolledBack if rollbacks < MOST_ROLLBACKS => rollbacks += 1,
                Fate::Misplaced if !misplaced => {
                    misplaced = true;
                    lane.leave(&live);
                }
                Fate::Unknown if !repeated => {
                    let server = self.name();
                    tracing::debug!(%error, server, "the connection broke; the request goes over a new one");
                    repeated = true;
                    lane.leave(&live);
                }
                _ => return Err(unless(repeated, failure::of_request(error, self.name()))),
            }
        }
    }
}

/// Takes back what `error` says of its request if an earlier copy may have been executed.
fn unless(repeated: bool, error: Error) -> Error {
    if repeated { error.with_effect(Effect::Possible) } else { error }
}

impl Lane {
    fn new(runtime: Handle) -> Self {
        Self { live: Arc::default(), dialing: SharedAttempt::new(runtime.clone()), runtime }
    }

    async fn live(&self, shared: &Arc<Shared>) -> Result<Arc<Live>> {
        let present = || self.live.lock().clone().filter(|live| !live.client.is_closed());
        let dial = || {
            let (shared, live) = (Arc::clone(shared), Arc::clone(&self.live));
            async move {
                let dialed = shared.dial_in_time().await?;
                *live.lock() = Some(Arc::clone(&dialed));
                Ok(dialed)
            }
        };
        self.dialing.run(present, dial).await
    }

    /// Has later requests go over a new connection.
    fn leave(&self, left: &Arc<Live>) {
        self.live.lock().take_if(|live| Arc::ptr_eq(live, left));
    }

    async fn ask_over(
        &self,
        live: &Arc<Live>,
        statement: &str,
        values: &Values<'_>,
        limit: Duration,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let sent = BootInstant::now().as_nanos();
        let mut unanswered = Unanswered { lane: self, live, sent, limit, answered: false };
        // Ends only after the commit: the library reads on until the server is ready for the next request.
        let answer = live.client.query_typed(statement, values).await;
        unanswered.answered = true;
        live.heard.fetch_max(BootInstant::now().as_nanos(), Ordering::Relaxed);
        answer
    }
}

impl Shared {
    fn patience(&self) -> Duration {
        self.request_timeout.max(PATIENCE)
    }

    async fn dial_in_time(&self) -> Result<Arc<Live>> {
        let limit = self.patience();
        time::timeout(limit, self.dial()).await.unwrap_or_else(|_| {
            let message =
                format!("no connection within {limit:?}; is the server reachable, and is it PostgreSQL?");
            Err(Error::new(ErrorKind::Unavailable, message).with_server(&self.name).without_effect())
        })
    }

    async fn dial(&self) -> Result<Arc<Live>> {
        let client = self.target.connect(self.patience(), |_| ()).await?;
        self.check(&client).await.map_err(|error| error.with_server(&self.name).without_effect())?;
        Ok(Arc::new(Live { client, heard: BootInstant::now().as_nanos().into() }))
    }

    /// Checks that the server takes writes, and that its locks are in a format that this version knows. Makes the table
    /// if there is none.
    async fn check(&self, client: &Client) -> Result<()> {
        let look = in_schema(
            "SELECT pg_is_in_recovery(), current_setting('transaction_read_only') = 'on', \
             (SELECT record FROM public.lock_lease WHERE name = ''), \
             (SELECT ttl FROM public.lock_lease WHERE name = ''), \
             CASE current_setting('transaction_read_only') WHEN 'off' THEN \
             (SELECT count(*) FROM public.lock_release('{}', '{}')) END",
            self.target.schema(),
        );
        let (mut failed, mut are_old) = (None, false);
        for _ in 0..4 {
            match client.query_typed(&look, &[]).await {
                Ok(rows) if rows[0].get(0) => {
                    let message = "the server is a standby, which grants no locks; name the primary, or all servers, \
                                   in the address";
                    return Err(Error::new(ErrorKind::Unavailable, message));
                }
                Ok(rows) if rows[0].get(1) => {
                    let message =
                        "the transactions of this user are read-only; change default_transaction_read_only";
                    return Err(Error::new(ErrorKind::UnsafeConfig, message));
                }
                Ok(rows) => {
                    if let Some(format) = rows[0].get::<_, Option<&str>>(2) {
                        check_format(format)?;
                        if rows[0].get::<_, i32>(3) >= FUNCTIONS {
                            return Ok(());
                        }
                        are_old = true;
                    }
                }
                Err(error) if !is_missing(&error) => return Err(failure::of_request(error, &self.name)),
                Err(_) => {}
            }
            // Another client may make the table at the same time, and either may then fail.
            failed = client.batch_execute(&setup_sql(self.target.schema())).await.err();
            if are_old && failed.is_some() {
                tracing::warn!(
                    server = self.name,
                    "the functions for locks are older than this program, and this user may not replace them; have \
                     their owner run the SQL that `lockctl sql` prints"
                );
                return Ok(());
            }
        }
        let message = format!(
            "the schema {:?} has no table of locks, and this user cannot make it; if the database is the right \
             one, have its owner run the SQL that `lockctl sql` prints, or `lock_postgres::setup_sql` returns",
            self.target.schema()
        );
        let error = Error::new(ErrorKind::Auth, message);
        Err(match failed {
            Some(cause) => error.with_source(cause),
            None => error,
        })
    }
}

fn is_missing(error: &tokio_postgres::Error) -> bool {
    let Some(code) = error.code() else { return false };
    [SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_FUNCTION, SqlState::INVALID_SCHEMA_NAME].contains(code)
}

/// A request under way. If its caller gives up after nothing was heard for long, the connection is left: a half-open
/// connection never breaks by itself.
struct Unanswered<'a> {
    lane: &'a Lane,
    live: &'a Arc<Live>,
    sent: u64,
    limit: Duration,
    answered: bool,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        let last = self.sent.max(self.live.heard.load(Ordering::Relaxed));
        let silent = Duration::from_nanos(BootInstant::now().as_nanos().saturating_sub(last));
        if !self.answered && silent >= SUSPICIOUS.max(self.limit / 2) {
            self.lane.leave(self.live);
        }
    }
}
