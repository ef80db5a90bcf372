//! Passes a guard from a background task to a caller whose future may no longer be polled.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{sync::oneshot, time};

use crate::{guard::LockGuard, util::mutex::Mutex};

/// How long a caller has to take its guard. After that, its future is probably no longer polled.
pub(crate) const PICKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// A guard that is released if the caller doesn't take it in time.
pub(crate) struct Pickup {
    guard: Weak<Mutex<Option<LockGuard>>>,
    /// Dropping this wakes the task that offers the guard.
    _done: oneshot::Receiver<()>,
}

impl Pickup {
    /// Passes `guard` to `send`, and drops it unless it is taken within `timeout`.
    pub(crate) async fn offer(guard: LockGuard, timeout: Duration, send: impl FnOnce(Self)) {
        let guard = Arc::new(Mutex::new(Some(guard)));
        let (mut pickup, _done) = oneshot::channel();
        send(Self { guard: Arc::downgrade(&guard), _done });
        let _ = time::timeout(timeout, pickup.closed()).await;
    }

    /// Returns the guard, unless it has been released or lost.
    pub(crate) fn take(self) -> Option<LockGuard> {
        let guard = self.guard.upgrade()?.lock().take()?;
        guard.restart_max_hold();
        guard.is_held().then_some(guard)
    }
}
