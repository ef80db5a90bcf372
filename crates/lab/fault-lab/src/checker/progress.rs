//! Checks that waiters acquire a free lock in time, and that holders are notified of a loss in time.

use std::collections::HashMap;

use crate::event::{AcquireMode, Event, EventKind, Invariant, MS, Nanos};

use super::{Attempt, Faults, Report, Rules};

/// How long after the deadline `lost()` may resolve, provided that the process gets CPU time.
const MAX_LOSS_DELAY: Nanos = 50 * MS;

/// How much longer than one TTL a waiter may take to acquire a free lock after all faults are repaired.
const WAIT_MARGIN: Nanos = 2_000 * MS;

pub(super) fn check(
    rules: &Rules,
    attempts: &[Attempt],
    faults: &Faults,
    events: &[Event],
    report: &mut Report,
) {
    let end = events.iter().find(|event| event.kind == EventKind::WorkloadStopped).or(events.last());
    let end = end.map_or(0, |event| event.at);
    let mut locks: HashMap<&str, Vec<&Attempt>> = HashMap::new();
    for attempt in attempts {
        locks.entry(&attempt.lock).or_default().push(attempt);
    }
    for lock_attempts in locks.values() {
        check_handoffs(rules, lock_attempts, faults, end, report);
    }
    attempts.iter().for_each(|attempt| check_loss_signal(attempt, report));
}

/// Checks the periods in which a lock is free although it has a waiter.
fn check_handoffs(rules: &Rules, attempts: &[&Attempt], faults: &Faults, end: Nanos, report: &mut Report) {
    let mut holds: Vec<_> = attempts.iter().filter_map(|attempt| attempt.validity()).collect();
    holds.extend(unlogged_holds(attempts, &holds));
    holds.sort_unstable();
    let mut free_since = 0;
    // An empty interval at the end of the run covers waiters that never acquire the lock.
    for (start, until) in holds.into_iter().chain([(end, end)]) {
        let waits = |attempt: &&&Attempt| {
            attempt.mode == AcquireMode::Wait && attempt.finished_at().min(end) >= start
        };
        let waiting = attempts
            .iter()
            .filter(waits)
            .filter(|attempt| attempt.invoked < start && attempt.acquired.is_none_or(|(at, _)| at >= start));
        if let Some(oldest) = waiting.map(|attempt| attempt.invoked).min()
            && let Some(since) = faults.healthy_since(free_since.max(oldest), start)
        {
            let gap = start.saturating_sub(since);
            if gap > rules.ttl + WAIT_MARGIN {
                let text = format!("the lock stayed free for {} ms although it had a waiter", gap / MS);
                report.add(Invariant::Progress, start, text, &[]);
            }
        }
        free_since = free_since.max(until.min(end));
    }
}

/// Returns an empty interval for each waiter of a scheduled job that found its run done. `once` acquires and releases
/// the lock to find that out, but doesn't return a guard.
///
/// A call that starts after the previous holder has finished can see its record without the lock. That isn't progress,
/// or new calls could hide a stalled queue.
fn unlogged_holds(attempts: &[&Attempt], holds: &[(Nanos, Nanos)]) -> Vec<(Nanos, Nanos)> {
    let was_queued = |attempt: &Attempt| {
        holds.iter().any(|(_, until)| (attempt.invoked..=attempt.finished_at()).contains(until))
    };
    let waiters = attempts.iter().filter(|attempt| attempt.found_run_done && was_queued(attempt));
    waiters.map(|waiter| (waiter.finished_at(), waiter.finished_at())).collect()
}

/// Checks how long after the deadline `lost()` resolved.
fn check_loss_signal(attempt: &Attempt, report: &mut Report) {
    let (Some((_, held_until)), Some(deadline)) = (attempt.validity(), attempt.deadline()) else { return };
    // Skip locks that were released first, or whose process was killed.
    if held_until < deadline
        || attempt.release_started.is_some_and(|at| at < deadline + MAX_LOSS_DELAY)
        || attempt.killed.is_some()
    {
        return;
    }
    let was_paused =
        attempt.pauses.iter().any(|(from, to)| *from < deadline + MAX_LOSS_DELAY && deadline < *to);
    if was_paused {
        return;
    }
    let delay = |at: Option<Nanos>| at.map(|at| at.saturating_sub(deadline));
    match delay(attempt.lost) {
        Some(delay) if delay > MAX_LOSS_DELAY => {
            let text = format!("lost() resolved {} ms after the deadline", delay / MS);
            report.add(Invariant::Loss, deadline + delay, text, &[attempt.number]);
        }
        // Only a later check of the guard detected the loss.
        None if attempt.not_held.is_some() => {
            let text = "lost() never resolved although the lock was lost";
            report.add(Invariant::Loss, deadline, text, &[attempt.number]);
        }
        _ => {}
    }
}
