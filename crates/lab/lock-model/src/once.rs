//! A job that is to be run once: machines that share a lock, and a record of the last run that is done (J).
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
/// One machine lives on, so that there is a next.
const DEATHS: usize = 2;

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
    /// What became of each run.
    work: [Work; RUNS],
    /// The runs of which a machine heard that they are recorded.
    acknowledged: [bool; RUNS],
    /// The runs that a machine tried to record under a lock that it has no more.
    late: [bool; RUNS],
    given_again: bool,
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
    Waits,
    Holds,
    /// The run is the machine's to do.
    Given,
    /// The run is done, and the request to record it was sent.
    Worked,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Work {
    #[default]
    Undone,
    DoneBy(usize),
    /// The machine died, or lost the lock, before the run was recorded.
    Unrecorded,
    Recorded,
}

impl Model for Once {
    type State = State;

    fn first(&self) -> State {
        State { machines: [Machine { run: 1, ..Machine::default() }; MACHINES], ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        let dead = state.machines.iter().filter(|machine| machine.is_dead).count();
        for (index, &Machine { run, phase, is_dead }) in state.machines.iter().enumerate() {
            let (name, holds, is_recorded) = (NAMES[index], state.holder == Some(index), state.record >= run);
            // Whoever is dead hears no answer.
            for is_answered in [false, true].into_iter().filter(|is_answered| !(*is_answered && is_dead)) {
                if phase != Phase::Worked {
                    break;
                }
                let then = if is_answered { "and the lock is released" } else { "and the answer is lost" };
                let tell = |_: &State| match self.has_record {
                    true => format!("{name}'s record arrives: run {run} is the last, {then}"),
                    false => format!("{name} releases the lock"),
                };
                steps.add(tell, |next| {
                    if self.record(next, run, holds) && is_answered {
                        (next.acknowledged[run - 1], next.late[run - 1]) = (true, true);
                        next.go_on(index);
                    }
                });
            }
            if is_dead {
                if holds {
                    step!(steps, "the lock of {name}, which is dead, ends", |next| {
                        next.holder = None;
                        next.stop(index);
                    });
                }
                continue;
            }
            match phase {
                Phase::Idle if run > RUNS => continue,
                Phase::Idle if is_recorded => {
                    step!(steps, "{name} looks: run {run} is recorded", |next| {
                        next.machines[index].run += 1;
                    })
                }
                Phase::Idle => {
                    step!(steps, "{name} looks: run {run} is not recorded", |next| {
                        next.machines[index].phase = Phase::Waits;
                    })
                }
                Phase::Waits if state.holder.is_none() && self.reads_again => {
                    step!(steps, "{name} has the lock", |next| {
                        (next.holder, next.machines[index].phase) = (Some(index), Phase::Holds);
                    })
                }
                Phase::Waits if state.holder.is_none() => {
                    step!(steps, "{name} has the lock, and is given run {run}", |next| {
                        next.holder = Some(index);
                        next.give(index);
                    })
                }
                Phase::Holds if holds && is_recorded => {
                    step!(steps, "{name} reads that run {run} is recorded, and releases the lock", |next| {
                        next.go_on(index)
                    })
                }
                Phase::Holds if holds => {
                    step!(steps, "{name} reads that run {run} is not recorded, and is given it", |next| {
                        next.give(index);
                    })
                }
                Phase::Given if holds => step!(steps, "{name} does run {run}", |next| {
                    next.machines[index].phase = Phase::Worked;
                    next.done_again |= matches!(next.work[run - 1], Work::DoneBy(_) | Work::Recorded);
                    next.work[run - 1] = Work::DoneBy(index);
                }),
                _ => {}
            }
            if holds {
                let lose = |next: &mut State| {
                    next.holder = None;
                    next.leave_work(index);
                };
                fault!(steps, "{name} loses the lock", lose);
            } else if !matches!(phase, Phase::Idle | Phase::Waits) {
                step!(steps, "{name} hears that its lock is lost", |next| next.stop(index));
            }
            if dead < DEATHS {
                let die = |next: &mut State| {
                    next.machines[index].is_dead = true;
                    next.leave_work(index);
                };
                fault!(steps, "{name} dies", die);
            }
        }
        for run in (1..=RUNS).filter(|run| state.late[run - 1]) {
            step!(steps, "an old record arrives: run {run} is the last", |next| {
                _ = self.record(next, run, false);
            });
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no recorded run is repeated", |_, state| !state.given_again);
        rules.always("only a crash or a lost lock repeats a run", |_, state| !state.done_again);
        rules.sometimes("a run that was done goes to the next", |_, state| {
            let is_unrecorded = |run: usize| state.work[run - 1] == Work::Unrecorded;
            state.machines.iter().any(|machine| machine.phase == Phase::Given && is_unrecorded(machine.run))
        });
        rules.sometimes("the answer to a record is lost", |model, state| {
            let is_unheard =
                |machine: &Machine| machine.phase == Phase::Worked && state.record >= machine.run;
            !model.has_record || state.machines.iter().any(is_unheard)
        });
        rules.reachable("no run is forgotten", |_, state| {
            let is_through = |machine: &Machine| machine.is_dead || machine.run > RUNS;
            state.machines.iter().all(is_through) && !state.work.contains(&Work::Undone)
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
            // Work that was lost stays lost: another may have been given the run before.
            if holds {
                state.work[run - 1] = Work::Recorded;
            }
        }
        true
    }
}

impl State {
    fn give(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.phase = Phase::Given;
        self.given_again |= self.acknowledged[machine.run - 1];
    }

    /// A machine that knows its run to be done releases the lock, and wants the next run.
    fn go_on(&mut self, index: usize) {
        self.holder = self.holder.filter(|holder| *holder != index);
        let machine = &mut self.machines[index];
        machine.phase = Phase::Idle;
        machine.run += 1;
    }

    /// Whoever does not hold the lock any more may still have a request under way.
    fn stop(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        if std::mem::replace(&mut machine.phase, Phase::Idle) == Phase::Worked {
            self.late[machine.run - 1] = true;
        }
    }

    /// A machine dies or loses the lock, perhaps between its work and the record.
    fn leave_work(&mut self, index: usize) {
        let work = &mut self.work[self.machines[index].run - 1];
        if *work == Work::DoneBy(index) {
            *work = Work::Unrecorded;
        }
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    let rules = Once { has_record: true, checks_hold: true, reads_again: true };
    let alone = Once { has_record: false, checks_hold: false, reads_again: false };
    let given_again = &["no recorded run is repeated"];
    vec![
        entry("J1", "three machines that each want two runs of a job, a lock and a record").holds(rules),
        entry("J2", "the same, if a run is recorded without a look at who holds the lock")
            .refutes(given_again, Once { checks_hold: false, ..rules }),
        entry("J3", "the same, if nobody reads the record again under the lock")
            .refutes(given_again, Once { reads_again: false, ..rules }),
        entry("J4", "a lock alone, without a record")
            .refutes(&["only a crash or a lost lock repeats a run"], alone),
    ]
}
