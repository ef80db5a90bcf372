//! Keeps the wait for one lock from counting toward the maximum hold time of others.

use std::pin::Pin;

use tokio::time::{self, Instant};

use crate::guard::LockGuard;

/// Counts the maximum hold time of one locker's `guards` from now. If there is one, returns when a caller that is still
/// waiting must do so again.
pub(crate) fn restart(guards: &[LockGuard]) -> Option<Instant> {
    guards
        .iter()
        .map_while(LockGuard::restart_max_hold)
        .min()
        .and_then(|limit| Instant::now().checked_add(limit / 4))
}

/// Runs `wait`, and regularly restarts the maximum hold time of `guards`. The limit isn't suspended instead, because it
/// must still free the keys if the caller hangs and stops polling this future.
pub(crate) async fn excluding<F: Future>(guards: &[LockGuard], mut wait: Pin<&mut F>) -> F::Output {
    while let Some(restart_at) = restart(guards) {
        if let Ok(output) = time::timeout_at(restart_at, wait.as_mut()).await {
            return output;
        }
    }
    wait.await
}
