//! Tracks whether a connection responds, because a half-open one does not fail by itself.

use std::{mem, time::Duration};

use lock_core::backend::BootInstant;
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Responsive {
        last_response: BootInstant,
    },
    /// A request was cancelled or overdue after [`unresponsive_after`] without a response, and none has arrived since.
    /// The connection may be half-open, or the server may only be slow.
    Unresponsive,
    /// Later requests use another connection. This state is final.
    Abandoned,
}

pub(crate) struct Health {
    state: Mutex<State>,
    no_longer_unresponsive: Notify,
}

impl Health {
    pub(super) fn new() -> Self {
        let state = State::Responsive { last_response: BootInstant::now() };
        Self { state: Mutex::new(state), no_longer_unresponsive: Notify::new() }
    }

    pub(super) fn is_unresponsive(&self) -> bool {
        *self.state.lock() == State::Unresponsive
    }

    pub(super) fn is_abandoned(&self) -> bool {
        *self.state.lock() == State::Abandoned
    }

    pub(super) fn record_response(&self) {
        self.enter(State::Responsive { last_response: BootInstant::now() });
    }

    pub(crate) fn abandon(&self) {
        self.enter(State::Abandoned);
    }

    fn enter(&self, next: State) {
        let mut state = self.state.lock();
        if *state != State::Abandoned && mem::replace(&mut *state, next) == State::Unresponsive {
            drop(state);
            self.no_longer_unresponsive.notify_waiters();
        }
    }

    /// Waits until the connection is no longer unresponsive. It may have closed or been abandoned instead.
    pub(super) async fn recovered(&self) {
        let recovered = self.no_longer_unresponsive.notified();
        if self.is_unresponsive() {
            recovered.await;
        }
    }

    /// Tracks a request whose caller gives up after `timeout`.
    pub(super) fn track(&self, timeout: Duration) -> InFlight<'_> {
        InFlight { health: self, sent_at: BootInstant::now(), timeout }
    }
}

/// Returns how long a connection may go without a response before it is suspected to be dead.
pub(super) fn unresponsive_after(request_timeout: Duration) -> Duration {
    (request_timeout / 2).max(Duration::from_millis(250))
}

/// Returns how long a statement waits for a lock. Without this limit, a locked table would look like a dead connection.
pub(crate) fn lock_timeout(request_timeout: Duration) -> Duration {
    unresponsive_after(request_timeout) / 2
}

/// Returns how long a renewal waits before it counts as overdue. This is shortly before `lock-core` retries it.
pub(crate) fn overdue_after(request_timeout: Duration) -> Duration {
    (request_timeout / 4 * 3).max(unresponsive_after(request_timeout))
}

/// A request in flight. If this is dropped after a long time without any response, the connection is unresponsive.
pub(super) struct InFlight<'a> {
    health: &'a Health,
    sent_at: BootInstant,
    timeout: Duration,
}

impl InFlight<'_> {
    pub(super) fn finish(self) {
        mem::forget(self);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut state = self.health.state.lock();
        if let State::Responsive { last_response } = *state
            && BootInstant::now().since(self.sent_at.max(last_response)) >= unresponsive_after(self.timeout)
        {
            *state = State::Unresponsive;
        }
    }
}
