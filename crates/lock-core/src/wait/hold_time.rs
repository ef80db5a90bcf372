//! Keeps the wait for one lock from counting toward the maximum hold time of others.

use std::{pin::Pin, time::Duration};

use tokio::time;

use crate::guard::LockGuard;

/// Counts the maximum hold time of one locker's `guards` from now, and returns it if there is one.
pub(crate) fn restart(guards: &[LockGuard]) -> Option<Duration> {
    guards.iter().map_while(LockGuard::restart_max_hold).min()
}

/// Runs `wait`, and regularly restarts the maximum hold time of `guards`. The limit isn't suspended instead, because it
/// must still free the keys if the caller hangs and stops polling this future.
pub(crate) async fn excluding<F: Future>(guards: &[LockGuard], mut wait: Pin<&mut F>) -> F::Output {
    while let Some(limit) = restart(guards) {
        if let Ok(output) = time::timeout(limit / 4, wait.as_mut()).await {
            return output;
        }
    }
    wait.await
}
