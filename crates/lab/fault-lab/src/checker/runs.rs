//! Checks scheduled jobs. No run may be lost, and a run may only be repeated if its machine died before recording it.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::event::{Event, EventKind, Invariant, Nanos, Stage};

use super::{Attempt, Finding};

/// The stages that the machines reached in one run, in chronological order.
struct RunHistory<'a> {
    name: String,
    stages: Vec<(Nanos, &'a Attempt, Stage)>,
}

pub(super) fn check(attempts: &[Attempt], events: &[Event]) -> Vec<Finding> {
    let attempts: HashMap<_, _> = attempts.iter().map(|attempt| (attempt.number, attempt)).collect();
    let mut runs: BTreeMap<(&str, u64), Vec<_>> = BTreeMap::new();
    let mut unrecorded = HashSet::new();
    for event in events {
        match event.kind {
            EventKind::Crashed { attempt, stage: Stage::Worked } => drop(unrecorded.insert(attempt)),
            EventKind::Run { attempt, run, stage } => {
                let Some(attempt) = attempts.get(&attempt) else { continue };
                runs.entry((&attempt.lock, run)).or_default().push((event.at, *attempt, stage));
            }
            _ => {}
        }
    }
    let history = |((job, run), stages)| RunHistory { name: format!("run {run} of {job:?}"), stages };
    runs.into_iter().map(history).flat_map(|history| history.check(&unrecorded)).collect()
}

impl RunHistory<'_> {
    fn at(&self, stage: Stage) -> impl Iterator<Item = (Nanos, &Attempt)> {
        self.stages
            .iter()
            .filter(move |(.., reached)| *reached == stage)
            .map(|(at, attempt, _)| (*at, *attempt))
    }

    fn check(&self, unrecorded: &HashSet<u64>) -> Vec<Finding> {
        let name = &self.name;
        let mut findings = Vec::new();
        let mut add_finding = |invariant, at, attempt: &Attempt, action: &str| {
            let text = format!("machine {} {action} {name}", attempt.agent);
            findings.push(Finding::new(invariant, at, text, &[attempt.number]));
        };
        // Work counts unless its machine certainly died before it could record the run.
        let done = self.at(Stage::Worked).find(|(_, attempt)| !unrecorded.contains(&attempt.number));
        let done = done.map_or(Nanos::MAX, |(at, _)| at);
        for (at, attempt) in self.at(Stage::AlreadyDone).filter(|(at, _)| *at < done) {
            add_finding(Invariant::Runs, at, attempt, "wrongly found that another machine had completed");
        }
        for (at, attempt) in self.at(Stage::GaveUp).filter(|_| done == Nanos::MAX) {
            add_finding(Invariant::Runs, at, attempt, "gave up, like all other machines, on");
        }
        // The only injected faults are crashes, so this machine must have been too busy to renew its lease.
        for (at, attempt) in self.at(Stage::Lost) {
            add_finding(Invariant::Valid, at, attempt, "lost its lock in");
        }
        for ((_, first), (at, second)) in self.at(Stage::Working).zip(self.at(Stage::Working).skip(1)) {
            let reached = |stage| self.at(stage).any(|(_, attempt)| attempt.number == first.number);
            let is_over = first.killed.is_some_and(|killed| killed < at) || reached(Stage::Lost);
            if reached(Stage::Recorded) || !is_over {
                add_finding(Invariant::Runs, at, second, "repeated");
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::super::attempts;
    use super::check;
    use crate::event::{AcquireMode, Event, EventKind, Invariant, Stage};

    use Stage::{AlreadyDone, Due, GaveUp, Lost, Recorded, Waiting, Worked, Working};

    /// Asserts the violations in the history of one run. `Ok` means that a machine reaches a stage, and `Err` that it
    /// crashes there.
    #[track_caller]
    fn expect(history: &[(u32, Result<Stage, Stage>)], expected: &[Invariant]) {
        let mut events = Vec::new();
        let mut emit = |agent: u32, kind| events.push(Event { at: events.len() as u64, agent, kind });
        for machine in 1..=2 {
            let attempt = u64::from(machine) << 32;
            let lock = "job".to_owned();
            emit(machine, EventKind::Invoked { attempt, lock, mode: AcquireMode::Wait });
        }
        for (machine, reached) in history {
            let attempt = u64::from(*machine) << 32;
            let kind = match *reached {
                Ok(stage) => EventKind::Run { attempt, run: 3600, stage },
                Err(stage) => EventKind::Crashed { attempt, stage },
            };
            emit(*machine, kind);
        }
        let findings = check(&attempts(&events), &events);
        assert_eq!(findings.iter().map(|finding| finding.invariant).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn detects_a_run_that_no_machine_completed() {
        const LOST: &[Invariant] = &[Invariant::Runs];
        expect(
            &[(1, Ok(Due)), (1, Ok(Working)), (1, Ok(Worked)), (1, Ok(Recorded)), (2, Ok(AlreadyDone))],
            &[],
        );
        expect(&[(1, Ok(Due)), (1, Ok(AlreadyDone))], LOST);
        expect(&[(2, Ok(Working)), (1, Ok(AlreadyDone)), (2, Ok(Worked)), (2, Ok(Recorded))], LOST);
        expect(&[(2, Ok(Working)), (2, Ok(Worked)), (2, Err(Worked)), (1, Ok(AlreadyDone))], LOST);
        expect(&[(1, Ok(Due)), (2, Err(Waiting)), (1, Ok(GaveUp))], LOST);
        expect(&[(1, Ok(Due)), (2, Ok(Due)), (1, Err(Waiting)), (2, Err(Due))], &[]);
    }

    #[test]
    fn run_may_only_repeat_after_a_crash_before_it_is_recorded() {
        let again = [(2, Ok(Working)), (2, Ok(Worked)), (2, Ok(Recorded))];
        let after = |first: &[_], expected| expect(&[first, &again].concat(), expected);
        after(&[(1, Ok(Working)), (1, Ok(Worked)), (1, Err(Worked))], &[]);
        after(&[(1, Ok(Working)), (1, Err(Working))], &[]);
        after(&[(1, Ok(Working)), (1, Ok(Worked))], &[Invariant::Runs]);
        after(&[(1, Ok(Working)), (1, Ok(Lost))], &[Invariant::Valid]);
        let recorded = [(1, Ok(Working)), (1, Ok(Worked)), (1, Ok(Recorded)), (1, Err(Recorded))];
        after(&recorded, &[Invariant::Runs]);
    }
}
