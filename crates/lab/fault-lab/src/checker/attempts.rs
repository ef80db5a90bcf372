//! Groups events into acquire attempts, and checks the intervals in which their locks were considered held.

use std::collections::{BTreeMap, HashMap};

use crate::event::{AcquireMode, Event, EventKind, Feature, Invariant, MS, Nanos, Stage};

use super::{Finding, conflicts::Maximum};

/// Everything that was logged about one attempt to acquire a lock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attempt {
    pub(crate) number: u64,
    pub(crate) agent: u32,
    pub(crate) lock: String,
    pub(crate) mode: AcquireMode,
    pub(crate) is_shared: bool,
    pub(crate) invoked: Nanos,
    /// When it returned a guard, and the token.
    pub(crate) acquired: Option<(Nanos, u64)>,
    /// When it finished without a guard, and the kind of error.
    pub(crate) failed: Option<(Nanos, String)>,
    /// Whether it returned because another client had completed its scheduled run.
    pub(crate) found_run_done: bool,
    /// When each deadline was first observed, and that deadline.
    pub(crate) deadlines: Vec<(Nanos, Nanos)>,
    pub(crate) not_held: Option<Nanos>,
    pub(crate) lost: Option<Nanos>,
    pub(crate) revived: Option<Nanos>,
    /// When a release began, or the guard was dropped.
    pub(crate) release_started: Option<Nanos>,
    pub(crate) released: Option<(Nanos, Option<String>)>,
    pub(crate) killed: Option<Nanos>,
    pub(crate) critical_section: Option<(Nanos, Nanos)>,
    /// For each request to the store: its number, when the guard was checked, when the request was sent, and whether it
    /// was accepted.
    pub(crate) store_requests: Vec<(u64, Nanos, Nanos, Option<bool>)>,
    /// The intervals in which the process was paused or got no CPU time.
    pub(crate) pauses: Vec<(Nanos, Nanos)>,
}

impl Attempt {
    /// Returns the validity interval, in which the client considered the lock held. It starts when the acquire returns,
    /// and lasts until the release, the loss, the death of the process or the deadline, whichever comes first.
    pub(crate) fn validity(&self) -> Option<(Nanos, Nanos)> {
        let (start, _) = self.acquired?;
        let end_times = [self.release_started, self.not_held, self.lost, self.killed, self.deadline()];
        Some((start, end_times.into_iter().flatten().min().unwrap_or(Nanos::MAX).max(start)))
    }

    /// Returns the last observed deadline.
    pub(crate) fn deadline(&self) -> Option<Nanos> {
        self.deadlines.last().map(|(_, until)| *until)
    }

    /// Returns when the attempt finished, regardless of its outcome.
    pub(crate) fn finished_at(&self) -> Nanos {
        let failed = self.failed.as_ref().map(|(at, _)| *at);
        failed.or(self.validity().map(|(_, end)| end)).or(self.killed).unwrap_or(Nanos::MAX)
    }

    /// Returns when the release returned, if both the acquire and the release succeeded.
    pub(crate) fn cycle_completed_at(&self) -> Option<Nanos> {
        let (_, _) = self.acquired?;
        self.released.as_ref().filter(|(_, error)| error.is_none()).map(|(at, _)| *at)
    }
}

/// Collects the attempts, in the order in which they were invoked.
pub(crate) fn attempts(events: &[Event]) -> Vec<Attempt> {
    let mut by_number: BTreeMap<u64, Attempt> = BTreeMap::new();
    let mut stops = HashMap::new();
    let mut pauses = Vec::new();
    // The upper 32 bits of an attempt number identify the agent's process.
    let process = |attempt: u64| (attempt >> 32) as u32;
    for Event { at, agent, kind } in events {
        let at = *at;
        if let EventKind::Invoked { attempt, lock, mode } = kind {
            let new = Attempt {
                number: *attempt,
                agent: *agent,
                lock: lock.clone(),
                mode: *mode,
                invoked: at,
                ..Attempt::default()
            };
            by_number.insert(*attempt, new);
            continue;
        }
        if let EventKind::Held { attempt, ref lock, token, feature, invoked } = *kind {
            let new = || Attempt {
                number: attempt,
                agent: *agent,
                lock: lock.clone(),
                // This disables the limit on the time of a handoff, because the client may have waited for other keys.
                mode: AcquireMode::Try,
                is_shared: feature == Feature::Shared,
                invoked,
                acquired: Some((at, token)),
                ..Attempt::default()
            };
            by_number.entry(attempt).or_insert_with(new).deadlines.push((at, at));
            continue;
        }
        let killed = match kind {
            EventKind::Killed { agent } => Some(*agent),
            EventKind::Crashed { attempt, .. } => Some(process(*attempt)),
            _ => None,
        };
        if let Some(killed) = killed {
            let affected = by_number.values_mut().filter(|attempt| process(attempt.number) == killed);
            affected.for_each(|attempt| attempt.killed = Some(at));
        }
        match kind {
            EventKind::Stopped { agent, stopped: true } => drop(stops.insert(*agent, at)),
            EventKind::Stopped { agent, stopped: false } => {
                pauses.push((*agent, stops.remove(agent).unwrap_or(at), at + 20 * MS));
            }
            EventKind::Starved { nanos } => pauses.push((*agent, at - nanos, at)),
            _ => {}
        }
        let (EventKind::Acquired { attempt, .. }
        | EventKind::Busy { attempt }
        | EventKind::Run { attempt, .. }
        | EventKind::Failed { attempt, .. }
        | EventKind::Deadline { attempt, .. }
        | EventKind::Lost { attempt }
        | EventKind::NotHeld { attempt, .. }
        | EventKind::Revived { attempt }
        | EventKind::Releasing { attempt }
        | EventKind::Released { attempt, .. }
        | EventKind::Dropped { attempt }
        | EventKind::WorkStarted { attempt }
        | EventKind::WorkFinished { attempt }
        | EventKind::StoreRequest { attempt, .. }) = kind
        else {
            continue;
        };
        let Some(record) = by_number.get_mut(attempt) else { continue };
        match kind {
            EventKind::Acquired { token, until, .. } => {
                record.acquired = Some((at, *token));
                record.deadlines.push((at, *until));
            }
            EventKind::Busy { .. } => record.failed = Some((at, "Busy".to_owned())),
            EventKind::Run { stage: Stage::AlreadyDone, .. } => record.found_run_done = true,
            EventKind::Failed { kind: error, .. } => record.failed = Some((at, error.clone())),
            EventKind::Deadline { until, .. } => record.deadlines.push((at, *until)),
            EventKind::Lost { .. } => record.lost = record.lost.or(Some(at)),
            EventKind::NotHeld { .. } => record.not_held = record.not_held.or(Some(at)),
            EventKind::Revived { .. } => record.revived = record.revived.or(Some(at)),
            EventKind::Releasing { .. } | EventKind::Dropped { .. } => {
                record.release_started = record.release_started.or(Some(at))
            }
            EventKind::Released { error, .. } => {
                record.released = Some((at, error.as_ref().map(|(kind, _)| kind.clone())));
            }
            EventKind::WorkStarted { .. } => record.critical_section = Some((at, Nanos::MAX)),
            EventKind::WorkFinished { .. } => {
                record.critical_section = record.critical_section.map(|(entered, _)| (entered, at))
            }
            EventKind::StoreRequest { request, checked, sent, accepted, .. } => {
                record.store_requests.push((*request, *checked, *sent, *accepted));
            }
            _ => {}
        }
    }
    for attempt in by_number.values_mut() {
        let own =
            pauses.iter().filter(|(agent, ..)| [attempt.agent, process(attempt.number)].contains(agent));
        attempt.pauses = own.map(|(_, from, to)| (*from, *to)).collect();
        if let (Some((_, end)), Some(killed)) = (&mut attempt.critical_section, attempt.killed) {
            *end = (*end).min(killed);
        }
    }
    let mut attempts: Vec<_> = by_number.into_values().collect();
    attempts.sort_by_key(|attempt| attempt.invoked);
    remove_evicted(&mut attempts, events);
    attempts
}

/// Removes the locks that an operator evicted immediately, because they may overlap later ones.
fn remove_evicted(attempts: &mut Vec<Attempt>, events: &[Event]) {
    for event in events {
        let EventKind::Evicting { lock, token } = &event.kind else { continue };
        let is_evicted = |attempt: &Attempt| {
            attempt.lock == *lock && attempt.acquired.is_some_and(|(_, own)| own == *token)
        };
        if let Some(index) = attempts.iter().position(is_evicted) {
            attempts.remove(index);
        }
    }
}

/// Finds attempts on the same key whose validity intervals or critical sections overlap, depending on `invariant`.
pub(crate) fn overlaps(attempts: &[Attempt], invariant: Invariant) -> Vec<Finding> {
    let mut locks: HashMap<&str, Vec<(Nanos, Nanos, u64, bool)>> = HashMap::new();
    for attempt in attempts {
        let interval = match invariant {
            Invariant::Exclusion => attempt.validity(),
            _ => attempt.critical_section,
        };
        if let Some((start, end)) = interval {
            locks.entry(&attempt.lock).or_default().push((start, end, attempt.number, attempt.is_shared));
        }
    }
    let mut findings = Vec::new();
    for (lock, mut intervals) in locks {
        intervals.sort_unstable();
        // The interval with the latest end so far. Any interval that starts before that end overlaps it.
        let mut furthest = Maximum::<(Nanos, u64)>::default();
        for (start, end, number, is_shared) in intervals {
            if let Some((until, other)) = furthest.conflicting(is_shared)
                && start < until
            {
                let action = if invariant == Invariant::Exclusion { "held" } else { "worked under" };
                let text = format!(
                    "two clients {action} {lock:?} concurrently for {} µs",
                    (until.min(end) - start) / 1_000
                );
                findings.push(Finding::new(invariant, start, text, &[other, number]));
            }
            furthest.add(is_shared, (end, number));
        }
    }
    findings
}

/// Finds requests that were sent although the lock was lost when the guard was checked, acquires that returned an
/// expired lock, and lost locks that became held again.
pub(crate) fn use_after_loss(attempts: &[Attempt]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for attempt in attempts {
        let mut report = |at, text: String| {
            findings.push(Finding::new(Invariant::UseAfterLoss, at, text, &[attempt.number]))
        };
        if let (Some((at, _)), Some((_, 0))) = (attempt.acquired, attempt.deadlines.first()) {
            report(at, "an acquire returned a lock that had already expired".to_owned());
        }
        if let Some(at) = attempt.revived {
            report(at, "a lost lock became held again".to_owned());
        }
        for (_, checked, _, _) in &attempt.store_requests {
            let lost_at = attempt.not_held.filter(|at| at < checked);
            // Use the last deadline, because the lease may have been extended before the agent observed that.
            let expired_at = attempt.deadline().filter(|until| until < checked);
            if let Some(end) = lost_at.or(expired_at) {
                report(
                    *checked,
                    format!("a request was sent {} µs after the lock was lost", (checked - end) / 1_000),
                );
            }
        }
    }
    findings
}

/// Finds releases that succeeded although another client had acquired the lock in the meantime.
pub(crate) fn invalid_releases(attempts: &[Attempt]) -> Vec<Finding> {
    let mut acquired: HashMap<&str, Vec<(Nanos, u64, bool)>> = HashMap::new();
    for attempt in attempts {
        if let Some((at, _)) = attempt.acquired {
            acquired.entry(&attempt.lock).or_default().push((at, attempt.number, attempt.is_shared));
        }
    }
    acquired.values_mut().for_each(|grants| grants.sort_unstable());
    let mut findings = Vec::new();
    for attempt in attempts {
        let (Some((start, _)), Some(end), Some((at, None))) =
            (attempt.acquired, attempt.release_started, &attempt.released)
        else {
            continue;
        };
        let others = &acquired[attempt.lock.as_str()];
        let from = others.partition_point(|other| *other <= (start, attempt.number, attempt.is_shared));
        let mut meanwhile = others[from..].iter().take_while(|(other, ..)| *other < end);
        if let Some((_, other, _)) = meanwhile.find(|(.., is_shared)| !(*is_shared && attempt.is_shared)) {
            let text = "a release succeeded although another client had acquired the lock".to_owned();
            findings.push(Finding::new(Invariant::Owner, *at, text, &[attempt.number, *other]));
        }
    }
    findings
}

/// The faults of a run, in chronological order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults(pub(crate) Vec<FaultInterval>);

#[derive(Clone, Debug)]
pub(crate) struct FaultInterval {
    pub(crate) name: String,
    pub(crate) began: Nanos,
    pub(crate) ended: Nanos,
    pub(crate) evidence: Vec<String>,
}

impl Faults {
    pub(crate) fn from_events(events: &[Event]) -> Self {
        let mut faults: Vec<FaultInterval> = Vec::new();
        for event in events {
            match &event.kind {
                EventKind::FaultBegan { fault } => {
                    let name = fault.clone();
                    let began = event.at;
                    faults.push(FaultInterval { name, began, ended: Nanos::MAX, evidence: Vec::new() });
                }
                EventKind::FaultFired { fault, evidence } => {
                    if let Some(interval) = faults.iter_mut().rev().find(|interval| interval.name == *fault) {
                        interval.evidence.push(evidence.clone());
                    }
                }
                EventKind::FaultEnded { fault } => {
                    let is_match =
                        |open: &&mut FaultInterval| open.name == *fault && open.ended == Nanos::MAX;
                    if let Some(open) = faults.iter_mut().find(is_match) {
                        open.ended = event.at;
                    }
                }
                _ => {}
            }
        }
        Self(faults)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn first(&self) -> Option<Nanos> {
        self.0.iter().map(|fault| fault.began).min()
    }

    pub(super) fn last(&self) -> Option<Nanos> {
        self.0.iter().map(|fault| fault.ended).max()
    }

    pub(super) fn fired(&self) -> usize {
        self.0.iter().filter(|fault| !fault.evidence.is_empty()).count()
    }

    pub(super) fn without_evidence(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|fault| fault.evidence.is_empty()).map(|fault| fault.name.as_str())
    }

    /// Returns whether a fault was active at any time between `from` and `to`.
    pub(super) fn any_between(&self, from: Nanos, to: Nanos) -> bool {
        self.0.iter().any(|fault| fault.began <= to && from <= fault.ended)
    }

    /// Returns the earliest time, no earlier than `from`, after which no fault was active until `to`. Returns `None` if
    /// a fault is still active at `to`.
    pub(super) fn healthy_since(&self, from: Nanos, to: Nanos) -> Option<Nanos> {
        let overlapping = || self.0.iter().filter(|fault| fault.began <= to && from <= fault.ended);
        if overlapping().any(|fault| fault.ended > to) {
            return None;
        }
        Some(overlapping().map(|fault| fault.ended).fold(from, Nanos::max))
    }
}
