//! The connections of one locker. All I/O runs in the background runtime, so a caller that is cancelled or blocked
//! costs no connection.

use std::{
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use lock_core::{
    __private::Progress,
    Error, ErrorKind, Result,
    backend::{Effect, SharedAttempt, background_runtime, runtime_ended},
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    task::JoinSet,
    time::{self, Instant},
};

use crate::{
    client::{
        connection::{Connection, Response},
        connector::Connector,
        origin::Origin,
    },
    error::{Cause, Failure},
};

const MAX_CONNECTIONS: usize = 4;

/// Every connection but one is closed when it has been idle for between one and two of these periods.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// It may use the last connection, and waits for its response for as long as its caller does.
    Renewal,
}

struct Pooled {
    connection: Connection,
    /// Its share of the pool's capacity.
    slot: OwnedSemaphorePermit,
    last_used: Instant,
}

type Caller = oneshot::Sender<Result<Response, Failure>>;

pub(crate) struct Pool {
    pub(super) runtime: Handle,
    pub(super) connector: Connector,
    pub(super) timeout: Duration,
    login: SharedAttempt<()>,
    /// The server of the last login. Connections to any other one are closed.
    origin: Mutex<Option<Arc<Origin>>>,
    slots: Arc<Semaphore>,
    normal_requests: Semaphore,
    /// The most recently used connection comes last.
    idle: Mutex<Vec<Pooled>>,
    /// Has at least one permit for each idle connection, and serves requests in order of arrival.
    available: Semaphore,
    pub(super) progress: Progress,
    _idle_timer: JoinSet<()>,
}

impl Pool {
    pub(super) fn new(connector: Connector, timeout: Duration) -> Result<Arc<Self>> {
        let runtime = background_runtime()?;
        Ok(Arc::new_cyclic(|pool| {
            let mut idle_timer = JoinSet::new();
            idle_timer.spawn_on(close_idle(Weak::clone(pool)), &runtime);
            Self {
                login: SharedAttempt::new(runtime.clone()),
                runtime,
                connector,
                timeout,
                origin: Mutex::default(),
                slots: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
                normal_requests: Semaphore::new(MAX_CONNECTIONS - 1),
                idle: Mutex::default(),
                available: Semaphore::new(0),
                // A short wait isn't worth waking all callers.
                progress: Progress::new(timeout / 16),
                _idle_timer: idle_timer,
            }
        }))
    }

    /// Sends `sql` once. If the future is dropped before the request has a connection, nothing is sent.
    pub(super) async fn send(self: &Arc<Self>, sql: String, priority: Priority) -> Result<Response, Failure> {
        let (mut caller, response) = oneshot::channel();
        let pool = Arc::clone(self);
        self.runtime.spawn(async move {
            let queued_at = Instant::now();
            let admit = async {
                let permits = u32::from(priority == Priority::Normal);
                (pool.normal_requests.acquire_many(permits).await, pool.take().await)
            };
            let (_permit, pooled) = tokio::select! {
                biased;
                () = caller.closed() => return,
                admitted = admit => admitted,
            };
            let result = async {
                let pooled = pooled?;
                pool.progress.report(queued_at);
                pool.execute(pooled, &sql, priority, &mut caller).await
            };
            let result = result.await;
            let _ = caller.send(result);
        });
        response.await.map_err(|_| runtime_ended().with_effect(Effect::Possible))?
    }

    /// Runs `request`, and restarts its timeout while a slow server is serving the logins and requests ahead of it.
    pub(super) async fn with_progress<T>(&self, request: impl Future<Output = T>) -> T {
        self.progress.follow(pin!(request)).await
    }

    async fn execute(
        &self,
        pooled: Pooled,
        sql: &str,
        priority: Priority,
        caller: &mut Caller,
    ) -> Result<Response, Failure> {
        let (mut connection, mut slot) = (pooled.connection, Some(pooled.slot));
        let (id, sent_at) = (connection.conn.id(), Instant::now());
        let give_up = async {
            // If this connection is half-open, the idle ones are too. They must be gone before the caller retries.
            time::sleep(self.timeout / 8 * 7).await;
            self.idle.lock().retain(|idle| idle.last_used > sent_at);
            time::sleep(self.timeout / 8).await;
            self.connector.abandon(id);
            slot = None;
            if priority == Priority::Renewal {
                caller.closed().await;
            }
        };
        let mut result = tokio::select! {
            biased;
            result = connection.query(sql) => result,
            () = give_up => return Err(Error::no_response(self.timeout).into()),
        };
        match &mut result {
            // A new permission on a database only applies to new connections.
            Err(failure) if failure.cause == Cause::Connection || failure.error.kind() == ErrorKind::Auth => {
                self.connector.abandon(id);
                if let (Cause::Other, Some(provider), Some(denied)) =
                    (failure.cause, &self.connector.target.credentials, &connection.credential)
                    && provider.has_other_user(denied, self.timeout).await
                {
                    failure.cause = Cause::Connection;
                }
                if failure.cause == Cause::Connection {
                    self.idle.lock().clear();
                }
            }
            _ => {
                if let Some(slot) = slot.or_else(|| Arc::clone(&self.slots).try_acquire_owned().ok()) {
                    self.put(connection, slot);
                }
            }
        }
        result
    }

    fn put(&self, connection: Connection, slot: OwnedSemaphorePermit) {
        if connection.origin != *self.origin.lock() {
            return;
        }
        self.idle.lock().push(Pooled { connection, slot, last_used: Instant::now() });
        self.available.add_permits(1);
    }

    /// Returns the first connection that becomes idle, and opens more in the meantime.
    async fn take(self: &Arc<Self>) -> Result<Pooled> {
        let idle = async {
            loop {
                self.available.acquire().await.expect("the semaphore is never closed").forget();
                if let Some(pooled) = self.idle.lock().pop() {
                    return pooled;
                }
            }
        };
        let grow = async {
            loop {
                // If a login fails, for example at the server's limit, the existing connections still serve requests.
                if let Err(error) = self.grow().await
                    && self.slots.available_permits() == MAX_CONNECTIONS
                {
                    // If the URL has worked before, a certificate or the database is probably being replaced.
                    let may_recover = error.kind() == ErrorKind::InvalidInput && self.origin.lock().is_some();
                    return if may_recover { error.transient() } else { error };
                }
            }
        };
        tokio::select! {
            biased;
            pooled = idle => Ok(pooled),
            error = grow => Err(error),
        }
    }

    /// Closes the idle connections cleanly, because the server logs every connection that is simply dropped.
    pub(crate) async fn disconnect(&self) {
        let (idle, timeout) = (std::mem::take(&mut *self.idle.lock()), self.timeout);
        let disconnects = join_all(idle.into_iter().map(|idle| idle.connection.conn.disconnect()));
        let _ = self.runtime.spawn(async move { time::timeout(timeout, disconnects).await }).await;
    }

    /// Adds an idle connection once there is room. The login continues if this is cancelled.
    pub(super) async fn grow(self: &Arc<Self>) -> Result<()> {
        drop(self.slots.acquire().await);
        self.log_in(|_| true).await
    }

    /// Logs in, and replaces all connections if that leads to another server.
    pub(super) async fn find_primary(self: &Arc<Self>) -> Result<()> {
        self.log_in(|pool| pool.slots.available_permits() == MAX_CONNECTIONS).await
    }

    /// Opens a connection, and adds it to the pool if `is_needed`.
    async fn log_in(self: &Arc<Self>, is_needed: fn(&Self) -> bool) -> Result<()> {
        let pool = Arc::clone(self);
        let login = async move {
            let start = Instant::now();
            let connection =
                pool.connector.open(|| pool.progress.report(start)).await.map_err(Error::without_effect)?;
            pool.origin.lock().clone_from(&connection.origin);
            pool.idle.lock().retain(|idle| idle.connection.origin == connection.origin);
            let is_needed = is_needed(&pool);
            match Arc::clone(&pool.slots).try_acquire_owned() {
                Ok(slot) if is_needed => pool.put(connection, slot),
                _ => drop(tokio::spawn(time::timeout(pool.timeout, connection.conn.disconnect()))),
            }
            Ok(())
        };
        self.login.run(|| None, || login).await
    }
}

async fn close_idle(pool: Weak<Pool>) {
    loop {
        time::sleep(IDLE_TIMEOUT).await;
        let Some(pool) = pool.upgrade() else { return };
        let mut idle = pool.idle.lock();
        while idle.len() > 1 && idle[0].last_used.elapsed() >= IDLE_TIMEOUT {
            idle.remove(0);
        }
    }
}
