//! Keeps a locker from accepting grants from a SQL database that may lack another client's lease.
//!
//! Each grant returns its *source*, which identifies the server and the row `%server` (`server_row.rs`). The locker
//! only accepts a grant if it has read that row from the same source, and has found no pause. It also logs in again
//! from time to time, because a former primary can keep serving its open connections.

use std::{sync::Arc, time::Duration};

use tokio::{runtime::Handle, time};

use crate::{
    error::{Effect, Error, ErrorKind, Result},
    lease::server_row::{DEFAULT_PAUSE, Observation, ServerRow},
    options::{LeaseTiming, Options},
    request::timeout::restart_timeout,
    runtime::single_flight::SharedAttempt,
    util::{clock::BootInstant, mutex::Mutex},
};

/// How long a known pause is reported without asking the server, where an operator may have ended it.
const PAUSE_CACHE_TIME: Duration = Duration::from_secs(1);

/// A holder must find a new primary, and then renew its locks there, before that server's pause ends.
const LOGINS_PER_PAUSE: u32 = 4;
const MIN_LOGIN_INTERVAL: Duration = Duration::from_secs(1);

/// What one locker knows about its server.
#[derive(Debug)]
pub struct SqlGate {
    server: String,
    timing: LeaseTiming,
    obeys_pause: bool,
    runtime: Handle,
    login: SharedAttempt<()>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    status: Status,
    known_id: Option<i64>,
    login_interval: Duration,
    login_started: BootInstant,
    login_finished: BootInstant,
}

#[derive(Debug)]
enum Status {
    Unchecked,
    Open { source: Option<i64> },
    Paused { cause: String, remaining: Duration, checked_at: BootInstant },
}

impl SqlGate {
    /// Call this just before the locker's first login. Background work runs in `runtime`.
    #[must_use]
    pub fn new(server: String, options: &Options, timing: LeaseTiming, runtime: Handle) -> Self {
        let now = BootInstant::now();
        let state = Mutex::new(State {
            status: Status::Unchecked,
            known_id: None,
            login_interval: DEFAULT_PAUSE / LOGINS_PER_PAUSE,
            login_started: now,
            login_finished: now,
        });
        let login = SharedAttempt::new(runtime.clone());
        Self { server, timing, obeys_pause: options.has_recovery_pause(), runtime, login, state }
    }

    /// Records what the server has reported. If this returns a row, store it unless the ID of the stored one has
    /// changed, and then call this again with a new observation.
    #[must_use]
    pub fn observe(&self, seen: &Observation) -> Option<ServerRow> {
        let mut state = self.state.lock();
        let row = seen.required_row(state.known_id, self.timing.ttl());
        if seen.row.as_ref() != Some(&row) {
            return Some(row);
        }
        state.known_id = Some(row.id);
        state.login_interval = (row.pause / LOGINS_PER_PAUSE).max(MIN_LOGIN_INTERVAL);
        state.status = if self.obeys_pause && row.paused_until > seen.now {
            let remaining = Duration::from_micros(row.paused_until.abs_diff(seen.now));
            Status::Paused { cause: row.cause().to_owned(), remaining, checked_at: BootInstant::now() }
        } else {
            Status::Open { source: seen.source }
        };
        None
    }

    /// Records that the table was missing. If it returns with the same row, it has been restored from a dump.
    pub fn report_missing_table(&self) {
        let mut state = self.state.lock();
        state.known_id = state.known_id.map(|id| id + 1);
        state.status = Status::Unchecked;
    }

    /// Returns whether a grant from `source` can be accepted without another request.
    #[must_use]
    pub fn is_open_for(&self, source: Option<i64>) -> bool {
        source.is_some()
            && matches!(self.state.lock().status, Status::Open { source: open } if open == source)
    }

    /// Call this before reporting a busy key, because the request may have reconnected and found a pause.
    ///
    /// # Errors
    ///
    /// The pause that the last check has found.
    pub fn fail_if_paused(&self) -> Result<()> {
        let Status::Paused { cause, remaining, checked_at } = &self.state.lock().status else {
            return Ok(());
        };
        let remaining = remaining.saturating_sub(BootInstant::now().since(*checked_at));
        Err(Error::recovery_pause(cause, remaining).with_server(&self.server))
    }

    /// Returns the error for an acquire whose grants kept coming from servers that the locker hadn't checked.
    #[must_use]
    pub fn unknown_source(&self) -> Error {
        let message = "the server or its lock table was replaced repeatedly during the acquire, which is being \
                       cancelled; check that the URL leads to only one primary";
        Error::new(ErrorKind::Unavailable, message).with_server(&self.server)
    }
}

/// A locker's client for a SQL database. The backend implements the first three methods, and calls the others.
pub trait GatedServer: Send + Sync + Sized + 'static {
    /// Returns the locker's gate.
    fn gate(&self) -> &SqlGate;

    /// Logs in again, and abandons the locker's connections if that leads to a newer primary. This must time out by
    /// itself. A failure is only logged, so that a locker keeps working while the server rejects connections.
    fn find_primary(&self) -> impl Future<Output = Result<()>> + Send;

    /// Reads and updates the row `%server` until [`SqlGate::observe`] is satisfied. Concurrent calls share the
    /// requests.
    fn check_server(&self) -> impl Future<Output = Result<()>> + Send;

    /// Call this before each request that can grant a lock.
    ///
    /// # Errors
    ///
    /// A recovery pause, or the error of a request. The claim is not affected.
    fn enter_gate(self: &Arc<Self>) -> impl Future<Output = Result<()>> + Send {
        async {
            let (was_idle, is_open) = {
                let state = self.gate().state.lock();
                let was_idle = BootInstant::now().since(state.login_finished) >= 2 * state.login_interval;
                (was_idle, matches!(state.status, Status::Open { .. }))
            };
            self.refresh_if_due();
            if was_idle || !is_open {
                // Boxed because this is rare, and would otherwise enlarge the future of every acquire.
                Box::pin(wait_at_gate(self, was_idle)).await.map_err(Error::without_effect)?;
            }
            Ok(())
        }
    }

    /// Returns whether the locker can accept a grant from `source`. If not, send the request again.
    ///
    /// # Errors
    ///
    /// A recovery pause, or the error of a request. The grant must then be cleaned up.
    fn accepts_grant(self: &Arc<Self>, source: Option<i64>) -> impl Future<Output = Result<bool>> + Send {
        async move {
            if self.gate().is_open_for(source) {
                return Ok(true);
            }
            let checked = Box::pin(check(&**self)).await.and_then(|()| self.gate().fail_if_paused());
            checked.map_err(|error| error.with_effect(Effect::Possible))?;
            Ok(self.gate().is_open_for(source))
        }
    }

    /// Call this before each renewal. It briefly waits for a login that is due, so that the renewal reaches a new
    /// primary now, and not one interval later.
    fn before_renewal(self: &Arc<Self>) -> impl Future<Output = ()> + Send {
        async {
            self.refresh_if_due();
            let _ = time::timeout(self.gate().timing.request_timeout() / 4, log_in(self)).await;
        }
    }

    /// Starts a login and a check if they are due. Only requests do that, so an idle locker lets its database sleep.
    fn refresh_if_due(self: &Arc<Self>) {
        let (mut state, now) = (self.gate().state.lock(), BootInstant::now());
        if now.since(state.login_started) >= state.login_interval {
            state.login_started = now;
            let server = Arc::clone(self);
            self.gate().runtime.spawn(async move {
                log_in(&server).await?;
                check(&*server).await
            });
        }
    }

    /// Call this if a renewal finds no lease. The table may be new, and only this locker may know the old one.
    fn report_missing_lease(self: &Arc<Self>) {
        let server = Arc::clone(self);
        self.gate().runtime.spawn(async move { check(&*server).await });
    }
}

async fn wait_at_gate(server: &Arc<impl GatedServer>, was_idle: bool) -> Result<()> {
    let gate = server.gate();
    if was_idle {
        // A new primary may have finished its pause since the last login. The login has timeouts of its own.
        while time::timeout(gate.timing.request_timeout() / 2, log_in(server)).await.is_err() {
            restart_timeout();
        }
        restart_timeout();
    }
    let is_current = match gate.state.lock().status {
        Status::Unchecked => false,
        Status::Open { .. } => true,
        Status::Paused { remaining, checked_at, .. } => {
            BootInstant::now().since(checked_at) < remaining.min(PAUSE_CACHE_TIME)
        }
    };
    if !is_current {
        check(&**server).await?;
    }
    gate.fail_if_paused()
}

/// Waits for the login that `refresh_if_due` has started last, unless that has finished.
async fn log_in(server: &Arc<impl GatedServer>) -> Result<()> {
    let is_recent = || {
        let state = server.gate().state.lock();
        (state.login_finished >= state.login_started).then_some(())
    };
    let owned = Arc::clone(server);
    let login = async move {
        if let Err(error) = owned.find_primary().await {
            tracing::debug!(%error, "cannot look for a newer primary");
        }
        owned.gate().state.lock().login_finished = BootInstant::now();
        Ok(())
    };
    server.gate().login.run(is_recent, || login).await
}

/// After a failure, the next acquire checks again, and so reports a setting that has become unsafe.
async fn check(server: &impl GatedServer) -> Result<()> {
    server.check_server().await.inspect_err(|_| server.gate().state.lock().status = Status::Unchecked)
}
