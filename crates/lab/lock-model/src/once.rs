//! Models a scheduled job that must run once. Several machines share a lock and a record of the last completed run (J).
//!
//! Each machine wants run 1, and then run 2. The lock is perfect here, and a machine works only while it holds the
//! lock; but the lock may be lost at any time, and a machine may die at any time. The request that records a run is
//! executed now, later or never, and any number of times. The list of skipped runs is not modelled.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, fault, step},
};

const RUNS: usize = 2;
const MACHINES: usize = 3;
/// One machine survives, so that it can take over.
const MAX_CRASHES: usize = 2;

#[derive(Clone, Copy)]
struct Once {
    /// Whether there is a record at all.
    has_record: bool,
    /// Whether a run is recorded only if its machine holds the lock in that step.
    checks_hold: bool,
    /// Whether the record is read again under the lock.
    reads_again: bool,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct State {
    holder: Option<usize>,
    /// The last run that is recorded; 0 if there is none.
    record: usize,
    machines: [Machine; MACHINES],
    /// The status of each run.
    work: [Work; RUNS],
    /// The runs for which a machine received confirmation that they are recorded.
    acknowledged: [bool; RUNS],
    /// The runs that a machine tried to record under a lock that it no longer holds.
    delayed: [bool; RUNS],
    assigned_again: bool,
    done_again: bool,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Machine {
    /// The run that it wants.
    run: usize,
    phase: Phase,
    is_dead: bool,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Phase {
    #[default]
    Idle,
    Waiting,
    Holding,
    /// The machine is responsible for the run.
    Assigned,
    /// The run is done, and the request to record it was sent.
    Recording,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Work {
    #[default]
    Pending,
    DoneBy(usize),
    /// The machine died, or lost the lock, before the run was recorded.
    Unrecorded,
    Recorded,
}

impl Model for Once {
    type State = State;

    fn initial_state(&self) -> State {
        State { machines: [Machine { run: 1, ..Machine::default() }; MACHINES], ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        let dead = state.machines.iter().filter(|machine| machine.is_dead).count();
        for (index, &Machine { run, phase, is_dead }) in state.machines.iter().enumerate() {
            let name = NAMES[index];
            let holds = state.holder == Some(index);
            let is_recorded = state.record >= run;
            // A crashed machine receives no response.
            for has_response in [false, true].into_iter().filter(|has_response| !(*has_response && is_dead)) {
                if phase != Phase::Recording {
                    break;
                }
                let outcome =
                    if has_response { "and the lock is released" } else { "and the response is lost" };
                let describe = |_: &State| match self.has_record {
                    true => format!("{name}'s record arrives: run {run} is the last, {outcome}"),
                    false => format!("{name} releases the lock"),
                };
                steps.add(describe, |next| {
                    if self.record(next, run, holds) && has_response {
                        (next.acknowledged[run - 1], next.delayed[run - 1]) = (true, true);
                        next.finish_run(index);
                    }
                });
            }
            if is_dead {
                if holds {
                    step!(steps, "the lock of the crashed machine {name} expires", |next| {
                        next.holder = None;
                        next.stop(index);
                    });
                }
                continue;
            }
            match phase {
                Phase::Idle if run > RUNS => continue,
                Phase::Idle if is_recorded => {
                    step!(steps, "{name} reads that run {run} is recorded", |next| {
                        next.machines[index].run += 1;
                    })
                }
                Phase::Idle => {
                    step!(steps, "{name} reads that run {run} is not recorded", |next| {
                        next.machines[index].phase = Phase::Waiting;
                    })
                }
                Phase::Waiting if state.holder.is_none() && self.reads_again => {
                    step!(steps, "{name} acquires the lock", |next| {
                        (next.holder, next.machines[index].phase) = (Some(index), Phase::Holding);
                    })
                }
                Phase::Waiting if state.holder.is_none() => {
                    step!(steps, "{name} acquires the lock, and is assigned run {run}", |next| {
                        next.holder = Some(index);
                        next.assign(index);
                    })
                }
                Phase::Holding if holds && is_recorded => {
                    step!(steps, "{name} reads that run {run} is recorded, and releases the lock", |next| {
                        next.finish_run(index)
                    })
                }
                Phase::Holding if holds => {
                    step!(steps, "{name} reads that run {run} is not recorded, and is assigned it", |next| {
                        next.assign(index);
                    })
                }
                Phase::Assigned if holds => step!(steps, "{name} does run {run}", |next| {
                    next.machines[index].phase = Phase::Recording;
                    next.done_again |= matches!(next.work[run - 1], Work::DoneBy(_) | Work::Recorded);
                    next.work[run - 1] = Work::DoneBy(index);
                }),
                _ => {}
            }
            if holds {
                let lose = |next: &mut State| {
                    next.holder = None;
                    next.abandon_work(index);
                };
                fault!(steps, "{name} loses the lock", lose);
            } else if !matches!(phase, Phase::Idle | Phase::Waiting) {
                step!(steps, "{name} learns that its lock is lost", |next| next.stop(index));
            }
            if dead < MAX_CRASHES {
                let crash = |next: &mut State| {
                    next.machines[index].is_dead = true;
                    next.abandon_work(index);
                };
                fault!(steps, "{name} crashes", crash);
            }
        }
        for run in (1..=RUNS).filter(|run| state.delayed[run - 1]) {
            step!(steps, "an old record arrives: run {run} is the last", |next| {
                _ = self.record(next, run, false);
            });
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no recorded run is repeated", |_, state| !state.assigned_again);
        rules.always("only a crash or a lost lock repeats a run", |_, state| !state.done_again);
        rules.sometimes("an unrecorded run is assigned again", |_, state| {
            let is_unrecorded = |run: usize| state.work[run - 1] == Work::Unrecorded;
            state
                .machines
                .iter()
                .any(|machine| machine.phase == Phase::Assigned && is_unrecorded(machine.run))
        });
        rules.sometimes("the response to a record is lost", |model, state| {
            let is_unacknowledged =
                |machine: &Machine| machine.phase == Phase::Recording && state.record >= machine.run;
            !model.has_record || state.machines.iter().any(is_unacknowledged)
        });
        rules.reachable("no run is skipped", |_, state| {
            let is_finished = |machine: &Machine| machine.is_dead || machine.run > RUNS;
            state.machines.iter().all(is_finished) && !state.work.contains(&Work::Pending)
        });
    }
}

impl Once {
    /// Records `run`, unless its machine must hold the lock and does not. Returns whether it did.
    fn record(&self, state: &mut State, run: usize, holds: bool) -> bool {
        if self.checks_hold && !holds {
            return false;
        }
        if self.has_record {
            state.record = run;
            // An abandoned run stays unrecorded, because it may already have been assigned to another machine.
            if holds {
                state.work[run - 1] = Work::Recorded;
            }
        }
        true
    }
}

impl State {
    fn assign(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.phase = Phase::Assigned;
        self.assigned_again |= self.acknowledged[machine.run - 1];
    }

    /// Releases the lock of a machine that knows that its run is done, and advances it to the next run.
    fn finish_run(&mut self, index: usize) {
        self.holder = self.holder.filter(|holder| *holder != index);
        let machine = &mut self.machines[index];
        machine.phase = Phase::Idle;
        machine.run += 1;
    }

    /// Resets a machine that no longer holds the lock. It may still have a request in flight.
    fn stop(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        if std::mem::replace(&mut machine.phase, Phase::Idle) == Phase::Recording {
            self.delayed[machine.run - 1] = true;
        }
    }

    /// Handles a crash or a lost lock, which can happen between doing a run and recording it.
    fn abandon_work(&mut self, index: usize) {
        let work = &mut self.work[self.machines[index].run - 1];
        if *work == Work::DoneBy(index) {
            *work = Work::Unrecorded;
        }
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    let rules = Once { has_record: true, checks_hold: true, reads_again: true };
    let lock_only = Once { has_record: false, checks_hold: false, reads_again: false };
    let assigned_again = &["no recorded run is repeated"];
    vec![
        entry("J1", "three machines that each want two runs of a job, a lock and a record").holds(rules),
        entry("J2", "the same, if a run is recorded without checking who holds the lock")
            .violates(assigned_again, Once { checks_hold: false, ..rules }),
        entry("J3", "the same, if the record isn't read again under the lock")
            .violates(assigned_again, Once { reads_again: false, ..rules }),
        entry("J4", "a lock without a record")
            .violates(&["only a crash or a lost lock repeats a run"], lock_only),
    ]
}
