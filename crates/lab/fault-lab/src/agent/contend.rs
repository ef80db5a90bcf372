//! The standard workload, which acquires a lock, does some work and releases the lock in a loop.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time;

use super::{Agent, Pace, WritePause, call_acquire, emit};
use crate::event::EventKind;

/// The delay after a failed acquire, which avoids flooding servers that are down.
const RETRY_DELAY: Duration = Duration::from_millis(10);

pub(super) async fn contend(agent: Arc<Agent>, agent_id: u32, lock: String, pace: Pace) {
    for _ in 0..pace.rounds {
        if agent.is_stopping.load(Ordering::Relaxed) {
            return;
        }
        let attempt = agent.next_attempt();
        emit(agent_id, EventKind::Invoked { attempt, lock: lock.clone(), mode: pace.mode });
        let outcome = tokio::select! {
            outcome = call_acquire(&agent.locker, &lock, pace.mode) => outcome,
            () = stopped(&agent) => {
                let kind = "Dropped".to_owned();
                let message = "the workload was stopped".to_owned();
                return emit(agent_id, EventKind::Failed { attempt, kind, message });
            }
        };
        match agent.record_outcome(agent_id, &lock, attempt, outcome) {
            Ok(Some(held_lock)) => {
                let work = async {
                    held_lock.work(WritePause::None).await.ok();
                    let jitter = rand::random_range(0..=pace.jitter);
                    // why: a critical section takes some time
                    time::sleep(Duration::from_millis(pace.hold + jitter)).await;
                };
                tokio::select! {
                    () = work => {}
                    () = held_lock.watch() => unreachable!("this future never resolves"),
                }
                // The result is already logged, and the next cycle doesn't depend on it.
                held_lock.release().await.ok();
            }
            Ok(None) => {}
            // why: see the constant
            Err(_) => time::sleep(RETRY_DELAY).await,
        }
        // why: this gives other contenders a chance to acquire the lock
        time::sleep(Duration::from_millis(pace.rest)).await;
    }
}

/// Resolves a grace period after the workload is stopped. A pending acquire is then cancelled.
async fn stopped(agent: &Agent) {
    const GRACE: Duration = Duration::from_secs(3);
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    while !agent.is_stopping.load(Ordering::Relaxed) {
        // why: a bounded poll of a condition
        time::sleep(POLL_INTERVAL).await;
    }
    // why: waiters can still acquire the lock while the other contenders finish
    time::sleep(GRACE).await;
}
