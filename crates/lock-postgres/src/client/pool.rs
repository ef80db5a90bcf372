//! The connections of one locker, which are replaced when they fail.
//!
//! Every locker has a main connection in the background runtime. It is opened first and can carry every request, so a
//! holder never needs a free connection slot to renew or release. A busy locker adds up to two extra connections in the
//! callers' runtime. They save each request a trip through another thread, but no request ever waits for one to open.
//!
//! While renewals are overdue on the main connection, the locker also has a spare one, which only carries renewals.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{
    __private::{PerRuntime, Progress, on_timeout_restart},
    Error, ErrorKind, Result,
    backend::{ReconnectBackoff, SharedAttempt},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time};

use crate::{
    client::{connection::Connection, limit::ConnectionLimit, table::Table},
    config::{Target, connect::Search},
    error::request_error,
    protocol::{lineage::Lineage, statements::Kind},
};

/// The shortest timeout for checking the table, because a new server process has to load the catalog first.
const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// An extra connection is opened once this many requests within a second could have used it.
const BUSY_REQUESTS: u32 = 100;

/// The shortest time between two attempts to open an extra connection.
const EXTRA_RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Connections {
    dialer: Arc<Dialer>,
    pub(crate) runtimes: PerRuntime<Handle>,
    main: Arc<Slot>,
    dial_attempt: SharedAttempt<Arc<Connection>>,
    spare: Arc<Slot>,
    spare_attempt: SharedAttempt<Arc<Connection>>,
    recheck_attempt: SharedAttempt<()>,
    extra: Extra,
    extra_for_releases: Extra,
}

/// Opens connections, and checks the lock table over each.
struct Dialer {
    table: Table,
    target: Target,
    request_timeout: Duration,
    progress: Arc<Progress>,
    limit: ConnectionLimit,
}

/// Holds a connection until it fails or is replaced.
#[derive(Default)]
struct Slot {
    connection: Mutex<Option<Arc<Connection>>>,
    backoff: ReconnectBackoff,
}

#[derive(Default)]
struct Extra {
    slot: Arc<Slot>,
    demand: Mutex<Demand>,
}

/// Counts the requests that found no extra connection.
#[derive(Default)]
struct Demand {
    since: Option<Instant>,
    requests: u32,
    last_attempt: Option<Instant>,
}

impl Connections {
    /// Does not connect yet. `background` must run on other threads than the callers.
    pub(crate) fn new(target: Target, table: Table, request_timeout: Duration, background: &Handle) -> Self {
        let progress = Arc::new(Progress::new(request_timeout / 4));
        Self {
            dialer: Arc::new(Dialer {
                table,
                target,
                request_timeout,
                progress,
                limit: ConnectionLimit::default(),
            }),
            runtimes: PerRuntime::new(background),
            main: Arc::default(),
            dial_attempt: SharedAttempt::new(background.clone()),
            spare: Arc::default(),
            spare_attempt: SharedAttempt::new(background.clone()),
            recheck_attempt: SharedAttempt::new(background.clone()),
            extra: Extra::default(),
            extra_for_releases: Extra::default(),
        }
    }

    pub(crate) fn target(&self) -> &Target {
        &self.dialer.target
    }

    pub(crate) fn table(&self) -> &Table {
        &self.dialer.table
    }

    pub(crate) fn progress(&self) -> &Arc<Progress> {
        &self.dialer.progress
    }

    /// Fails if `connection` is unresponsive, and the server has shown why.
    pub(crate) fn check_stall(&self, connection: &Connection) -> Result<()> {
        if connection.health.is_unresponsive() { self.dialer.limit.check_stall() } else { Ok(()) }
    }

    /// Returns whether a new login may have the permission that `connection` lacks for a statement of this kind.
    pub(crate) async fn is_login_outdated(&self, connection: &Connection, kind: Kind) -> bool {
        let Dialer { target, request_timeout, progress, .. } = &*self.dialer;
        let Some((provider, used)) = target.provider().zip(connection.credential.as_ref()) else {
            return false;
        };
        let start = time::Instant::now();
        let mut is_outdated = Box::pin(async {
            // A role may have been recreated with the same name. But some plain statements are expected to be denied,
            // and must not cost a connection whenever the provider generates a new token.
            match kind {
                Kind::Plain => provider.has_other_user(used, *request_timeout).await,
                _ => provider.after_denial(used, *request_timeout).await.is_some(),
            }
        });
        on_timeout_restart(is_outdated.as_mut(), || progress.report(start)).await
    }

    /// Opens a connection, and abandons all others if it leads to a newer primary.
    pub(crate) async fn find_primary(&self) -> Result<()> {
        let Dialer { target, request_timeout, progress, limit, .. } = &*self.dialer;
        if self.main.get().is_some_and(|main| main.hides_lineage()) {
            return Ok(());
        }
        let connection = Connection::open(target, Search::AllHosts, *request_timeout, progress).await?;
        let response = time::timeout(self.dialer.timeout(), connection.query(&Lineage::query(), &[])).await;
        connection.close_soon();
        let rows = response
            .map_err(|_| Error::no_response(self.dialer.timeout()))?
            .map_err(|error| request_error(error, &target.server()))?;
        if let Some(lineage) = Lineage::read(&rows[0]) {
            limit.abandon_replaced(&lineage);
        }
        Ok(())
    }

    /// Checks the lock table again, because a response suggests that it has changed.
    pub(crate) async fn recheck_table(&self) -> Result<()> {
        let dialer = Arc::clone(&self.dialer);
        let connection: Arc<Connection> = self.main_or_fallback().await?;
        let check = || async move { dialer.check_with_timeout(dialer.table.check(&connection)).await };
        self.progress().follow_and_restart(pin!(self.recheck_attempt.run(|| None, check))).await
    }

    /// Returns the main connection if it is open and responsive.
    pub(crate) fn current_main(&self) -> Option<Arc<Connection>> {
        self.main.get()
    }

    /// Returns the main connection, and opens it if necessary. The attempt continues if the caller gives up.
    pub(crate) async fn main(&self) -> Result<Arc<Connection>> {
        if let Some(main) = self.main.get() {
            return Ok(main);
        }
        Box::pin(self.refill(&self.main, &self.dial_attempt)).await
    }

    /// As [`main`](Self::main), for the spare connection.
    pub(crate) async fn spare(&self) -> Result<Arc<Connection>> {
        Box::pin(self.refill(&self.spare, &self.spare_attempt)).await
    }

    /// Closes the spare connection, once its requests have finished.
    pub(crate) fn close_spare(&self) {
        self.spare.connection.lock().take();
    }

    /// Waits until `slot` has a new connection, or until its unresponsive one turns out to be only slow.
    async fn refill(
        &self,
        slot: &Arc<Slot>,
        attempt: &SharedAttempt<Arc<Connection>>,
    ) -> Result<Arc<Connection>> {
        let dial = || Arc::clone(&self.dialer).dial_into(Arc::clone(slot));
        tokio::select! {
            biased;
            result = attempt.run(|| slot.get(), dial) => result,
            Some(connection) = slot.recovered() => Ok(connection),
        }
    }

    /// As [`main`](Self::main). If no new connection can be opened, for example because the server has no free slot,
    /// this falls back to an extra connection, or to a main connection that has been unresponsive.
    pub(crate) async fn main_or_fallback(&self) -> Result<Arc<Connection>> {
        self.main().await.or_else(|error| {
            let extra = self.extra.slot.get().or_else(|| self.extra_for_releases.slot.get());
            extra
                .or_else(|| self.main.get_even_if_unresponsive())
                .filter(|_| error.is_transient())
                .ok_or(error)
        })
    }

    /// Returns the extra connection for a request from the current runtime, if there is one. Otherwise starts to open
    /// it if the locker is busy enough.
    pub(crate) fn extra(&self, kind: Kind) -> Option<Arc<Connection>> {
        self.runtimes.caller_if_current()?;
        let extra: &Extra = if kind == Kind::Release { &self.extra_for_releases } else { &self.extra };
        // No caller reads the responses of an unresponsive extra connection, so it would never recover.
        let connection: Option<Arc<Connection>> = extra.slot.get_or_discard();
        if connection.is_none()
            && extra.demand.lock().count(Instant::now())
            && self.dialer.limit.has_room_for_extra()
        {
            let dial = Arc::clone(&self.dialer).dial_into(Arc::clone(&extra.slot));
            tokio::spawn(async move {
                if let Err(error) = dial.await {
                    tracing::debug!(%error, "cannot open an extra connection; requests use the main connection");
                }
            });
        }
        connection
    }
}

impl Dialer {
    fn timeout(&self) -> Duration {
        self.request_timeout.max(MIN_CHECK_TIMEOUT)
    }

    async fn dial_into(self: Arc<Self>, slot: Arc<Slot>) -> Result<Arc<Connection>> {
        self.limit.check_stall()?;
        let start = time::Instant::now();
        // Most of the timeout of the requests that are waiting must be left for connecting.
        slot.backoff.wait(self.request_timeout / 4).await;
        let mut connection =
            Connection::open(&self.target, Search::LastHostFirst, self.request_timeout, &self.progress)
                .await?;
        self.progress.report(start);
        let prepare = async {
            connection.prepare(&self.target, self.request_timeout).await?;
            self.limit.check_server(&connection, &self.target, &self.table, self.request_timeout).await
        };
        if let Err(error) = self.check_with_timeout(prepare).await {
            connection.close_soon();
            return Err(error);
        }
        let connection = Arc::new(connection);
        self.limit.admit(&connection);
        self.progress.report(start);
        // The login may have used a user that is being replaced, in which case a later one will succeed.
        let may_rotate = connection.credential.is_some() && self.table.was_seen();
        let checked = self.check_with_timeout(self.table.check(&connection)).await;
        checked.map_err(|error| {
            if may_rotate && error.kind() == ErrorKind::Auth { error.transient() } else { error }
        })?;
        self.progress.report(start);
        if let Some(Some(lineage)) = connection.lineage.get() {
            self.limit.abandon_replaced(lineage);
        }
        // Keep a connection that has recovered in the meantime, because waiters may be listening on it.
        Ok(slot.get().unwrap_or_else(|| Arc::clone(slot.connection.lock().insert(connection))))
    }

    async fn check_with_timeout(&self, check: impl Future<Output = Result<()>>) -> Result<()> {
        let result: Result<()> = self.progress.exchange(self.timeout(), Box::pin(check)).await.unwrap_or_else(|| {
            let message: String = format!(
                "checking the lock table took more than {:?}; the server or the connection pool may be overloaded, or \
                 another transaction may have locked the table",
                self.timeout()
            );
            Err(Error::new(ErrorKind::Unavailable, message))
        });
        result.map_err(|error| error.with_server(&self.target.server()).without_effect())
    }
}

impl Slot {
    fn get(&self) -> Option<Arc<Connection>> {
        self.get_even_if_unresponsive().filter(|connection| !connection.health.is_unresponsive())
    }

    /// Like [`get`](Self::get), but doesn't keep an unresponsive connection.
    fn get_or_discard(&self) -> Option<Arc<Connection>> {
        let mut connection = self.connection.lock();
        connection.take_if(|connection| !connection.is_usable() || connection.health.is_unresponsive());
        connection.clone()
    }

    fn get_even_if_unresponsive(&self) -> Option<Arc<Connection>> {
        let mut connection = self.connection.lock();
        connection.take_if(|connection| !connection.is_usable());
        connection.clone()
    }

    async fn recovered(&self) -> Option<Arc<Connection>> {
        self.get_even_if_unresponsive()?.health.recovered().await;
        self.get()
    }
}

impl Demand {
    /// Counts a request, and returns whether to open the connection now.
    fn count(&mut self, now: Instant) -> bool {
        if self.since.is_none_or(|since| now - since > Duration::from_secs(1)) {
            self.since = Some(now);
            self.requests = 0;
        }
        self.requests += 1;
        let is_due = self.requests >= BUSY_REQUESTS
            && self.last_attempt.is_none_or(|last| now - last > EXTRA_RETRY_INTERVAL);
        if is_due {
            self.last_attempt = Some(now);
        }
        is_due
    }
}
