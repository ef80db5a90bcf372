//! Sends requests: batches those that overlap, and retries once if another attempt may succeed.

mod connection;
mod connector;
mod gate;
mod origin;
pub(crate) mod pool;
mod session;
mod stalls;
mod table;
mod table_state;

use std::{slice, sync::Arc, time::Duration};

use lock_core::{
    __private::{GatedServer, SqlGate},
    Error, ErrorKind, Options, Result,
    backend::{Batches, Effect, LeaseTiming, SharedAttempt, restart_timeout, with_timeout},
};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::{
    client::{
        connection::Response,
        connector::Connector,
        pool::{Pool, Priority},
        table_state::TableState,
    },
    config::Target,
    error::{Cause, Failure, after},
    protocol::{
        request::{Action, Request, to_sql},
        row::Row,
        session::CONFIRM_WRITE,
        shortcut,
    },
};

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) pool: Arc<Pool>,
    batches: Arc<Batches<Request, Result<Row, Failure>>>,
    table_state: Arc<Mutex<TableState>>,
    table_check: Arc<SharedAttempt<()>>,
    gate: Arc<SqlGate>,
    server_check: Arc<SharedAttempt<()>>,
    ttl: Duration,
    /// The serialized identity of the locker. It is empty if the locker has no name.
    pub(crate) identity: Arc<str>,
}

/// The response to the last attempt.
pub(crate) struct Reply<T> {
    pub(crate) value: T,
    /// Whether an earlier attempt may have taken effect, or may still do so.
    pub(crate) earlier: Effect,
}

impl<T> Reply<T> {
    /// Returns whether a change was made. Fails if only an earlier attempt may have made it.
    pub(crate) fn confirm(&self, has_changed: impl FnOnce(&T) -> bool) -> Result<bool> {
        match (has_changed(&self.value), self.earlier) {
            (false, Effect::Possible) => Err(Error::new(
                ErrorKind::Unavailable,
                "the connection to MySQL was interrupted, and the request may have taken effect",
            )),
            (has_changed, _) => Ok(has_changed),
        }
    }
}

impl Client {
    pub(crate) fn new(target: Target, options: &Options, timing: LeaseTiming) -> Result<Self> {
        let (timeout, ttl) = (timing.request_timeout(), timing.ttl());
        let pool = Pool::new(Connector::new(target, timeout, options.is_inspect_only()), timeout)?;
        let identity: Arc<str> =
            options.identity().map(|identity| identity.to_text()).unwrap_or_default().into();
        let shared = (Arc::clone(&pool), Arc::clone(&identity));
        let batches =
            Batches::with_max_in_flight(2, pool.runtime.clone(), 1, move |requests: Vec<Request>| {
                let (pool, identity) = shared.clone();
                Box::pin(async move {
                    // The callers have given up after this timeout, so batches can't pile up during an outage.
                    let send = async { Ok(pool.with_progress(send_all(&pool, &requests, &identity)).await) };
                    let rows = with_timeout(timeout, send).await.unwrap_or_else(|error| Err(error.into()));
                    let row =
                        |request: &Request| Ok(Row::find(rows.as_ref().map_err(Failure::clone)?, request.id));
                    Some(requests.iter().map(row).collect())
                })
            });
        let table_check = Arc::new(SharedAttempt::new(pool.runtime.clone()));
        let server_check = Arc::new(SharedAttempt::new(pool.runtime.clone()));
        let server = pool.connector.target.server().to_owned();
        let gate = Arc::new(SqlGate::new(server, options, timing, pool.runtime.clone()));
        Ok(Self {
            pool,
            batches,
            table_state: Arc::default(),
            table_check,
            gate,
            server_check,
            ttl,
            identity,
        })
    }

    /// Opens the first connection, and prepares the tables. If this fails, the next request tries again.
    pub(crate) async fn connect(&self) -> Result<()> {
        if let Some(provider) = &self.target().credentials {
            provider.current().await?;
        }
        self.pool.grow().await?;
        self.prepare_tables().await?;
        if self.pool.connector.is_inspect_only { Ok(()) } else { self.check_server().await }
    }

    /// Returns `false` if the locker has started offline, and has sent no request yet.
    pub(crate) fn has_checked_tables(&self) -> bool {
        *self.table_state.lock() != TableState::Unchecked
    }

    async fn prepare_tables(&self) -> Result<()> {
        let is_ready = || !self.table_state.lock().needs_check();
        if is_ready() {
            return Ok(());
        }
        let client = self.clone();
        let prepare = async move {
            table::prepare(&client).await?;
            *client.table_state.lock() = TableState::Present;
            Ok(())
        };
        // Boxed so that it doesn't enlarge the future of every request.
        let check =
            Box::pin(self.pool.with_progress(self.table_check.run(|| is_ready().then_some(()), || prepare)));
        check.await.map_err(|error| error.with_server(self.target().server()).without_effect())?;
        restart_timeout();
        Ok(())
    }

    pub(crate) fn target(&self) -> &Target {
        &self.pool.connector.target
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.pool.runtime
    }

    /// Sends `request`, and returns its row. The retry isn't batched, because another key may have blocked the batch.
    pub(crate) async fn request(&self, request: Request) -> Result<Reply<Row>> {
        self.prepare_tables().await?;
        let unbatched = || async {
            Ok(send_all(&self.pool, slice::from_ref(&request), &self.identity)
                .await?
                .pop()
                .unwrap_or_default())
        };
        let first = async {
            match self.batches.submit(None, || request.clone()).await {
                Ok(result) => result,
                Err(_in_flight) => unbatched().await,
            }
        };
        let (first, second) = (self.pool.with_progress(first), self.pool.with_progress(unbatched()));
        Ok(self.retry(&[Cause::Connection, Cause::Blocked], first, second).await?)
    }

    /// Runs statements that are safe to repeat.
    pub(crate) async fn run(&self, sql: String, priority: Priority) -> Result<Reply<Response>, Failure> {
        self.prepare_tables().await?;
        self.run_unchecked(sql, priority).await
    }

    async fn run_unchecked(&self, sql: String, priority: Priority) -> Result<Reply<Response>, Failure> {
        let attempt = || async {
            let send = self.pool.send(sql.clone(), priority);
            // The progress of other requests would keep a renewal waiting on a dead connection.
            if priority == Priority::Renewal { send.await } else { self.pool.with_progress(send).await }
        };
        self.retry(&[Cause::Connection], attempt(), attempt()).await
    }

    /// Like [`run`](Self::run), if it doesn't matter whether an earlier attempt had an effect.
    pub(crate) async fn query(&self, sql: String) -> Result<Response> {
        Ok(self.run(sql, Priority::Normal).await?.value)
    }

    /// Runs an `UPDATE`, and returns whether it has changed a row.
    pub(crate) async fn update(&self, sql: String) -> Result<bool> {
        self.run(sql + CONFIRM_WRITE, Priority::Normal).await?.confirm(|response| response.has_changed)
    }

    async fn retry<T>(
        &self,
        causes: &[Cause],
        first: impl Future<Output = Result<T, Failure>>,
        second: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Reply<T>, Failure> {
        let (result, earlier) = match first.await {
            Err(Failure { error, cause }) if causes.contains(&cause) => {
                restart_timeout();
                (second.await, error.effect())
            }
            result => (result, Effect::None),
        };
        let is_missing = result.as_ref().is_err_and(|failure| failure.cause == Cause::MissingTable);
        self.table_state.lock().record_request(is_missing, self.ttl);
        if is_missing {
            self.gate.report_missing_table();
        }
        let value = result.map_err(|Failure { error, cause }| Failure {
            error: after(earlier, error).with_server(self.target().server()),
            cause,
        })?;
        restart_timeout();
        Ok(Reply { value, earlier })
    }
}

async fn send_all(pool: &Arc<Pool>, requests: &[Request], identity: &str) -> Result<Vec<Row>, Failure> {
    let mut effect = Effect::None;
    if let [request] = requests
        && let Some(sql) = shortcut::to_sql(request, identity)
    {
        let response = pool.send(sql, Priority::Normal).await?;
        match (response.has_changed, request.action, response.insert_id) {
            (true, Action::Release, _) => return Ok(vec![Row::held(request.id, request.owner, 0, None)]),
            (true, _, Some(token @ 1..)) => {
                return Ok(vec![Row::held(request.id, request.owner, token, response.source()?)]);
            }
            // The server counts unchanged rows too, or a proxy has dropped the token. The ordinary acquire finds out.
            (true, ..) => effect = Effect::Possible,
            (false, ..) => {}
        }
        restart_timeout();
    }
    let response = pool.send(to_sql(requests, identity), Priority::Normal).await;
    Ok(response
        .map_err(|Failure { error, cause }| Failure { error: after(effect, error), cause })?
        .leases()?)
}
