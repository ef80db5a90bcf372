//! How long a guard says that its lock is held: written down whenever that changes.

use std::{
    pin::pin,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use lock_core::LockGuard;
use tokio::time;

use crate::event::{MS, Nanos, What, now};

use super::{Agent, say, say_at};

/// What was last seen of one guard.
pub(super) struct Belief {
    /// In whose name.
    name: u32,
    attempt: u64,
    /// Between two looks.
    period: Duration,
    until: AtomicU64,
    not_held: AtomicBool,
    lost: AtomicBool,
}

/// The end of what a guard is sure of: never later than it believes itself.
fn deadline(guard: &LockGuard) -> Nanos {
    let before = now();
    let remaining = guard.remaining();
    if remaining.is_zero() {
        0
    } else {
        before.saturating_add(u64::try_from(remaining.as_nanos()).unwrap_or(u64::MAX))
    }
}

impl Belief {
    /// Writes down that `attempt` returned `guard`.
    pub(super) fn begin(agent: &Agent, name: u32, attempt: u64, at: Nanos, guard: &LockGuard) -> Self {
        let (token, until) = (guard.fencing_token().get(), deadline(guard));
        say_at(at, name, What::Acquired { attempt, token, until });
        Self {
            name,
            attempt,
            period: Duration::from_millis((agent.setup.ttl_ms / 60).max(5)),
            until: AtomicU64::new(until),
            not_held: AtomicBool::new(false),
            lost: AtomicBool::new(false),
        }
    }

    /// Looks at the guard, and writes down what has changed. Returns whether it is held.
    pub(super) fn look(&self, guard: &LockGuard) -> bool {
        let attempt = self.attempt;
        let until = deadline(guard);
        if until == 0 {
            if !self.not_held.swap(true, Ordering::Relaxed) {
                let reason = guard.loss_reason().map(|reason| reason.to_string()).unwrap_or_default();
                say(self.name, What::NotHeld { attempt, reason });
            }
            return false;
        }
        if self.not_held.load(Ordering::Relaxed) {
            say(self.name, What::Revived { attempt });
        }
        if until.abs_diff(self.until.load(Ordering::Relaxed)) > MS / 2 {
            self.until.store(until, Ordering::Relaxed);
            say(self.name, What::Deadline { attempt, until });
        }
        true
    }

    /// Watches the guard and never ends.
    pub(super) async fn watch(&self, guard: &LockGuard) {
        let mut lost = pin!(guard.lost());
        loop {
            let is_told = self.lost.load(Ordering::Relaxed);
            tokio::select! {
                () = &mut lost, if !is_told => {
                    say(self.name, What::Lost { attempt: self.attempt });
                    self.lost.store(true, Ordering::Relaxed);
                }
                () = time::sleep(self.period) => {}
            }
            self.look(guard);
        }
    }
}
