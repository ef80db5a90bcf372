//! Tracks how long a guard considers its lock held, and logs every change.

use std::{
    pin::pin,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use lock_core::LockGuard;
use tokio::time;

use crate::event::{EventKind, MS, Nanos, now};

use super::{Agent, emit, emit_at};

/// The last observed state of one guard.
pub(super) struct ValidityTracker {
    /// The agent to which the events are attributed.
    agent_id: u32,
    attempt: u64,
    /// The interval between two samples.
    period: Duration,
    until: AtomicU64,
    not_held: AtomicBool,
    lost: AtomicBool,
}

/// Returns a lower bound for the guard's deadline, or 0 if the lock is lost.
fn deadline(guard: &LockGuard) -> Nanos {
    let before = now();
    let remaining = guard.remaining();
    if remaining.is_zero() {
        0
    } else {
        before.saturating_add(u64::try_from(remaining.as_nanos()).unwrap_or(u64::MAX))
    }
}

impl ValidityTracker {
    /// Logs that `attempt` returned `guard`, and starts tracking it.
    pub(super) fn new(agent: &Agent, agent_id: u32, attempt: u64, at: Nanos, guard: &LockGuard) -> Self {
        let token = guard.fencing_token().get();
        let until = deadline(guard);
        emit_at(at, agent_id, EventKind::Acquired { attempt, token, until });
        Self {
            agent_id,
            attempt,
            period: Duration::from_millis((agent.setup.ttl_ms / 60).max(5)),
            until: AtomicU64::new(until),
            not_held: AtomicBool::new(false),
            lost: AtomicBool::new(false),
        }
    }

    /// Checks the guard, logs any change, and returns whether the lock is held.
    pub(super) fn sample(&self, guard: &LockGuard) -> bool {
        let attempt = self.attempt;
        let until = deadline(guard);
        if until == 0 {
            if !self.not_held.swap(true, Ordering::Relaxed) {
                let reason = guard.loss_reason().map(|reason| reason.to_string()).unwrap_or_default();
                emit(self.agent_id, EventKind::NotHeld { attempt, reason });
            }
            return false;
        }
        if self.not_held.load(Ordering::Relaxed) {
            emit(self.agent_id, EventKind::Revived { attempt });
        }
        if until.abs_diff(self.until.load(Ordering::Relaxed)) > MS / 2 {
            self.until.store(until, Ordering::Relaxed);
            emit(self.agent_id, EventKind::Deadline { attempt, until });
        }
        true
    }

    /// Monitors the guard. Never returns.
    pub(super) async fn watch(&self, guard: &LockGuard) {
        let mut lost = pin!(guard.lost());
        loop {
            let is_signaled = self.lost.load(Ordering::Relaxed);
            tokio::select! {
                () = &mut lost, if !is_signaled => {
                    emit(self.agent_id, EventKind::Lost { attempt: self.attempt });
                    self.lost.store(true, Ordering::Relaxed);
                }
                () = time::sleep(self.period) => {}
            }
            self.sample(guard);
        }
    }
}
