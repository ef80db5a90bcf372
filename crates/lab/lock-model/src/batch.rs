//! Requests of several tasks that one client sends to etcd together (W).
//!
//! The servers check the conditions of a whole batch before they change anything, and all entries that a batch makes
//! have the same number. A batch may come late, its answer may be lost, and the client then sends it again.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, step},
};

/// Tasks 0 and 1 are of one client, tasks 2 and 3 of the other. The even ones wait for their turn, the others only try.
const TASKS: [&str; 4] = ["A's first task", "A's second task", "B's first task", "B's second task"];

#[derive(Clone, Copy)]
struct Batch {
    /// A batch has at most one request for each key.
    keeps_keys_apart: bool,
    /// How often an answer is lost or late, so that a client sends its batch again, at most.
    repeats: u8,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    tasks: [Task; 4],
    number: u8,
    /// The fences of the clients, and what the clients know of them.
    fences: [u8; 2],
    known: [u8; 2],
    /// What is under way of each client, in no order.
    batches: [Vec<Sent>; 2],
    repeats: u8,
    /// The token of the last hold of each key.
    newest: [u8; 2],
    token_went_back: bool,
    rose_again: bool,
    have_held: [bool; 4],
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Task {
    phase: Phase,
    key: usize,
    /// Whether a copy of its request may be under way.
    is_repeated: bool,
    /// The number of its entry.
    entry: Option<u8>,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Phase {
    #[default]
    Idle,
    /// Its request is to go out.
    Collected,
    /// It awaits the answer to a request that names this fence.
    Asked(u8),
    Waits,
    Holds,
    /// The deletion of its entry is under way. With a fence, no request from before is executed after it.
    Leaves(bool),
    Gone,
}

/// A batch: whether each task is in it, and the fence that it names.
#[derive(Clone, Copy, Hash, PartialEq, Eq, PartialOrd, Ord)]
struct Sent {
    tasks: [bool; 4],
    fence: u8,
}

impl Sent {
    fn members(self) -> impl Iterator<Item = usize> {
        (0..4).filter(move |task| self.tasks[*task])
    }

    fn name(self) -> String {
        let members: Vec<_> = self.members().collect();
        match members[..] {
            [task] => format!("the request of {}", TASKS[task]),
            _ => format!("the batch for both tasks of {}", NAMES[members[0] / 2]),
        }
    }
}

/// What becomes of a batch that is executed: whether a copy is under way, and whether it is answered. An answer that is
/// lost for good is like one that comes after its tasks have given up.
const THEN: [(bool, bool, &str); 3] = [
    (false, true, ""),
    (true, true, ", and once more later"),
    (true, false, ", the answer is lost, and a copy is under way"),
];

impl Model for Batch {
    type State = State;

    fn first(&self) -> State {
        State { repeats: self.repeats, ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        for (task, it) in state.tasks.iter().enumerate() {
            let name = TASKS[task];
            if it.phase == Phase::Idle {
                for key in 0..=task % 2 {
                    steps.add(
                        |_| format!("{name} wants {}", ["X", "Y"][key]),
                        |next| (next.tasks[task].phase, next.tasks[task].key) = (Phase::Collected, key),
                    );
                }
            }
            if it.phase == Phase::Waits {
                steps.add(
                    |_| format!("{name} looks: it holds with token {}", it.entry.unwrap_or_default()),
                    |next| next.look(task),
                );
            }
            if matches!(it.phase, Phase::Waits | Phase::Holds | Phase::Asked(_)) {
                // A late copy of the request would make the entry again.
                let fences = matches!(it.phase, Phase::Asked(_)) || it.is_repeated;
                let what = if it.phase == Phase::Holds { "releases" } else { "gives up, and sends an undo" };
                step!(steps, "{name} {what}", |next| {
                    next.tasks[task].phase = Phase::Leaves(fences);
                });
            }
            if let Phase::Leaves(fences) = it.phase {
                step!(steps, "the entry of {name} is deleted", |next| {
                    next.fences[task / 2] += u8::from(fences);
                    (next.tasks[task].entry, next.tasks[task].phase) = (None, Phase::Gone);
                });
            }
        }
        for client in 0..2 {
            let tasks = [client * 2, client * 2 + 1];
            let collected: Vec<_> =
                tasks.into_iter().filter(|task| state.tasks[*task].phase == Phase::Collected).collect();
            let is_apart = state.tasks[tasks[0]].key != state.tasks[tasks[1]].key;
            let mut batches: Vec<_> = collected.iter().map(|task| vec![*task]).collect();
            if collected.len() == 2 && (is_apart || !self.keeps_keys_apart) {
                batches.push(collected);
            }
            for batch in batches {
                let fence = state.known[client];
                let sent = Sent { tasks: [0, 1, 2, 3].map(|task| batch.contains(&task)), fence };
                steps.add(
                    |_| format!("{} is sent", sent.name()),
                    |next| {
                        batch.iter().for_each(|task| next.tasks[*task].phase = Phase::Asked(fence));
                        next.put_under_way(client, sent);
                    },
                );
            }
            for sent in state.batches[client].iter().copied() {
                for then in THEN.into_iter().filter(|(repeats, ..)| !repeats || state.repeats > 0) {
                    steps.add(
                        |next| tell_execution(state, next, sent, then.2),
                        |next| next.execute(client, sent, then),
                    );
                }
            }
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| {
            let holds = |task: &&Task, key| task.phase == Phase::Holds && task.key == key;
            (0..2).all(|key| state.tasks.iter().filter(|task| holds(task, key)).count() <= 1)
        });
        rules.always("tokens increase", |_, state| !state.token_went_back);
        rules.always("what was given back is not taken", |_, state| !state.rose_again);
        rules.sometimes("all have held", |_, state| state.have_held == [true; 4]);
        rules.sometimes("a batch makes two entries", |_, state| {
            state.tasks[0].entry.is_some() && state.tasks[0].entry == state.tasks[1].entry
        });
        rules.sometimes("a copy comes after the undo", |_, state| {
            let mut under_way = state.batches.iter().flatten().flat_map(|sent| sent.members());
            under_way.any(|task| state.tasks[task].phase == Phase::Gone)
        });
    }
}

impl State {
    fn put_under_way(&mut self, client: usize, sent: Sent) {
        self.batches[client].push(sent);
        self.batches[client].sort_unstable();
    }

    fn look(&mut self, task: usize) {
        let Task { key, entry, .. } = self.tasks[task];
        let is_before = |other: &Task| other.key == key && other.entry.is_some() && other.entry < entry;
        if !self.tasks.iter().any(is_before) {
            self.hold(task);
        }
    }

    fn hold(&mut self, task: usize) {
        let token = self.tasks[task].entry.expect("a holder has an entry");
        let newest = &mut self.newest[self.tasks[task].key];
        self.token_went_back |= token <= *newest;
        *newest = token.max(*newest);
        self.have_held[task] = true;
        self.tasks[task].phase = Phase::Holds;
    }

    fn execute(&mut self, client: usize, sent: Sent, (repeats, is_answered, _): (bool, bool, &str)) {
        if repeats {
            self.repeats -= 1;
            sent.members().for_each(|task| self.tasks[task].is_repeated = true);
        } else {
            let place = self.batches[client].iter().position(|batch| *batch == sent);
            self.batches[client].remove(place.expect("it is under way"));
        }
        // All conditions are checked first.
        let before = self.tasks;
        let is_present = sent.fence == self.fences[client];
        let enters = |task: usize| {
            let waits = task.is_multiple_of(2);
            let is_in_the_way = |(other, it): (usize, &Task)| {
                it.entry.is_some() && if waits { other == task } else { it.key == before[task].key }
            };
            is_present && !before.iter().enumerate().any(is_in_the_way)
        };
        self.number += u8::from(sent.members().any(enters));
        for task in sent.members().filter(|task| enters(*task)) {
            self.tasks[task].entry = Some(self.number);
            self.rose_again |= before[task].phase == Phase::Gone;
        }
        let awaits = |task: &usize| is_answered && before[*task].phase == Phase::Asked(sent.fence);
        sent.members().filter(awaits).for_each(|task| self.answer(task, is_present));
    }

    fn answer(&mut self, task: usize, is_present: bool) {
        let client = task / 2;
        let it = &mut self.tasks[task];
        match it.entry {
            Some(_) if task.is_multiple_of(2) => it.phase = Phase::Waits,
            Some(_) => self.hold(task),
            None if !is_present => {
                (it.phase, it.is_repeated) = (Phase::Collected, false);
                self.known[client] = self.fences[client];
            }
            // It is busy. A copy must not take the key later.
            None if it.is_repeated => it.phase = Phase::Leaves(true),
            None => it.phase = Phase::Gone,
        }
    }
}

fn tell_execution(before: &State, after: &State, sent: Sent, then: &str) -> String {
    // Older copies differ by their fence.
    let fence = if sent.fence == 0 { String::new() } else { format!(" with fence {}", sent.fence) };
    let changed = (0..4).filter(|&task| {
        let [was, is] = [before, after].map(|state| state.tasks[task]);
        (was.phase, was.entry) != (is.phase, is.entry)
    });
    let effects = changed.map(|task| {
        let (name, entry) = (TASKS[task], after.tasks[task].entry.unwrap_or(0));
        match after.tasks[task].phase {
            Phase::Holds => format!("{name} holds with token {entry}"),
            Phase::Waits => format!("{name} waits with entry {entry}"),
            Phase::Collected => format!("{name} must ask again with a new fence"),
            Phase::Gone | Phase::Leaves(_) if entry == 0 => format!("{name} is refused"),
            _ => format!("{name} has entry {entry}, and does not know"),
        }
    });
    let effects: Vec<_> = effects.collect();
    let effects = if effects.is_empty() { "nothing changes".to_owned() } else { effects.join(", ") };
    format!("{} is executed{fence}{then}: {effects}", sent.name())
}

pub(crate) fn entries() -> Vec<Entry> {
    let batch = Batch { keeps_keys_apart: true, repeats: 1 };
    vec![
        entry("W9", "etcd: requests of two tasks in a batch, which is late or repeated").holds(batch).long(),
        entry("W10", "the same, with two requests for one key in a batch")
            .refutes(&["no two holders", "tokens increase"], Batch { keeps_keys_apart: false, ..batch }),
        entry("W11", "as W9, with every answer in time").holds(Batch { repeats: 0, ..batch }),
    ]
}
