//! Models a client that sends the requests of several tasks to etcd in one batch (W).
//!
//! The servers check the conditions of a whole batch before they change anything, and all entries that a batch creates
//! have the same revision. A batch can be delayed or its response lost, and the client then sends it again.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, step},
};

/// Tasks 0 and 1 belong to one client, and tasks 2 and 3 to the other. Even tasks wait for the lock, and odd tasks give
/// up if it is held.
const TASKS: [&str; 4] = ["A's first task", "A's second task", "B's first task", "B's second task"];

#[derive(Clone, Copy)]
struct Batch {
    /// A batch has at most one request for each key.
    requires_distinct_keys: bool,
    /// The maximum number of times that a batch is sent again because its response was lost or delayed.
    repeats: u8,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    tasks: [Task; 4],
    revision: u8,
    /// The fence of each client on the servers, followed by the value that the client last saw.
    fences: [u8; 2],
    known_fences: [u8; 2],
    /// The in-flight batches of each client. They can arrive in any order.
    batches: [Vec<Sent>; 2],
    repeats: u8,
    /// The token of the last hold of each key.
    newest: [u8; 2],
    has_token_decreased: bool,
    has_revived_entry: bool,
    have_held: [bool; 4],
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Task {
    phase: Phase,
    key: usize,
    /// Whether a duplicate of its request may be in flight.
    is_repeated: bool,
    /// The revision of its entry.
    entry: Option<u8>,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Phase {
    #[default]
    Idle,
    /// The task's request hasn't been sent yet.
    Pending,
    /// The task is waiting for the response to a request with this fence.
    Requested(u8),
    Waiting,
    Holding,
    /// The deletion of the task's entry is in flight. If `true`, it also changes the fence, so that no earlier request
    /// is executed after it.
    Leaving(bool),
    Gone,
}

/// A batch that was sent: which tasks it includes, and the fence that it compares.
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

/// The possible outcomes of executing a batch: whether a duplicate is in flight, whether the response arrives, and the
/// text for the trace. A response that never arrives is equivalent to one that arrives after its tasks have given up.
const OUTCOMES: [(bool, bool, &str); 3] = [
    (false, true, ""),
    (true, true, ", and once more later"),
    (true, false, ", the response is lost, and a duplicate is in flight"),
];

impl Model for Batch {
    type State = State;

    fn initial_state(&self) -> State {
        State { repeats: self.repeats, ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        for (task, task_state) in state.tasks.iter().enumerate() {
            let name = TASKS[task];
            if task_state.phase == Phase::Idle {
                for key in 0..=task % 2 {
                    steps.add(
                        |_| format!("{name} wants {}", ["X", "Y"][key]),
                        |next| (next.tasks[task].phase, next.tasks[task].key) = (Phase::Pending, key),
                    );
                }
            }
            if task_state.phase == Phase::Waiting {
                steps.add(
                    |_| {
                        format!(
                            "{name} reads the queue, and holds with token {}",
                            task_state.entry.unwrap_or_default()
                        )
                    },
                    |next| next.read_queue(task),
                );
            }
            if matches!(task_state.phase, Phase::Waiting | Phase::Holding | Phase::Requested(_)) {
                // A delayed request would create the entry again.
                let fences = matches!(task_state.phase, Phase::Requested(_)) || task_state.is_repeated;
                let action = if task_state.phase == Phase::Holding {
                    "releases"
                } else {
                    "gives up, and sends a cleanup"
                };
                step!(steps, "{name} {action}", |next| {
                    next.tasks[task].phase = Phase::Leaving(fences);
                });
            }
            if let Phase::Leaving(fences) = task_state.phase {
                step!(steps, "the entry of {name} is deleted", |next| {
                    next.fences[task / 2] += u8::from(fences);
                    (next.tasks[task].entry, next.tasks[task].phase) = (None, Phase::Gone);
                });
            }
        }
        for client in 0..2 {
            let tasks = [client * 2, client * 2 + 1];
            let collected: Vec<_> =
                tasks.into_iter().filter(|task| state.tasks[*task].phase == Phase::Pending).collect();
            let has_distinct_keys = state.tasks[tasks[0]].key != state.tasks[tasks[1]].key;
            let mut batches: Vec<_> = collected.iter().map(|task| vec![*task]).collect();
            if collected.len() == 2 && (has_distinct_keys || !self.requires_distinct_keys) {
                batches.push(collected);
            }
            for batch in batches {
                let fence = state.known_fences[client];
                let sent = Sent { tasks: [0, 1, 2, 3].map(|task| batch.contains(&task)), fence };
                steps.add(
                    |_| format!("{} is sent", sent.name()),
                    |next| {
                        batch.iter().for_each(|task| next.tasks[*task].phase = Phase::Requested(fence));
                        next.send(client, sent);
                    },
                );
            }
            for sent in state.batches[client].iter().copied() {
                for outcome in OUTCOMES.into_iter().filter(|(repeats, ..)| !repeats || state.repeats > 0) {
                    steps.add(
                        |next| describe_execution(state, next, sent, outcome.2),
                        |next| next.execute(client, sent, outcome),
                    );
                }
            }
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| {
            let holds = |task: &&Task, key| task.phase == Phase::Holding && task.key == key;
            (0..2).all(|key| state.tasks.iter().filter(|task| holds(task, key)).count() <= 1)
        });
        rules.always("tokens increase", |_, state| !state.has_token_decreased);
        rules.always("no deleted entry is created again", |_, state| !state.has_revived_entry);
        rules.sometimes("every task gets the lock", |_, state| state.have_held == [true; 4]);
        rules.sometimes("a batch creates two entries", |_, state| {
            state.tasks[0].entry.is_some() && state.tasks[0].entry == state.tasks[1].entry
        });
        rules.sometimes("a duplicate arrives after the cleanup", |_, state| {
            let mut in_flight = state.batches.iter().flatten().flat_map(|sent| sent.members());
            in_flight.any(|task| state.tasks[task].phase == Phase::Gone)
        });
    }
}

impl State {
    fn send(&mut self, client: usize, sent: Sent) {
        self.batches[client].push(sent);
        self.batches[client].sort_unstable();
    }

    fn read_queue(&mut self, task: usize) {
        let Task { key, entry, .. } = self.tasks[task];
        let is_before = |other: &Task| other.key == key && other.entry.is_some() && other.entry < entry;
        if !self.tasks.iter().any(is_before) {
            self.hold(task);
        }
    }

    fn hold(&mut self, task: usize) {
        let token = self.tasks[task].entry.expect("a holder has an entry");
        let newest = &mut self.newest[self.tasks[task].key];
        self.has_token_decreased |= token <= *newest;
        *newest = token.max(*newest);
        self.have_held[task] = true;
        self.tasks[task].phase = Phase::Holding;
    }

    fn execute(&mut self, client: usize, sent: Sent, (repeats, has_response, _): (bool, bool, &str)) {
        if repeats {
            self.repeats -= 1;
            sent.members().for_each(|task| self.tasks[task].is_repeated = true);
        } else {
            let index = self.batches[client].iter().position(|batch| *batch == sent);
            self.batches[client].remove(index.expect("it is in flight"));
        }
        // All conditions are checked first.
        let before = self.tasks;
        let is_fence_current = sent.fence == self.fences[client];
        let enters = |task: usize| {
            let waits = task.is_multiple_of(2);
            let conflicts = |(other, task_state): (usize, &Task)| {
                task_state.entry.is_some()
                    && if waits { other == task } else { task_state.key == before[task].key }
            };
            is_fence_current && !before.iter().enumerate().any(conflicts)
        };
        self.revision += u8::from(sent.members().any(enters));
        for task in sent.members().filter(|task| enters(*task)) {
            self.tasks[task].entry = Some(self.revision);
            self.has_revived_entry |= before[task].phase == Phase::Gone;
        }
        let awaits = |task: &usize| has_response && before[*task].phase == Phase::Requested(sent.fence);
        sent.members().filter(awaits).for_each(|task| self.respond(task, is_fence_current));
    }

    fn respond(&mut self, task: usize, is_fence_current: bool) {
        let client = task / 2;
        let task_state = &mut self.tasks[task];
        match task_state.entry {
            Some(_) if task.is_multiple_of(2) => task_state.phase = Phase::Waiting,
            Some(_) => self.hold(task),
            None if !is_fence_current => {
                (task_state.phase, task_state.is_repeated) = (Phase::Pending, false);
                self.known_fences[client] = self.fences[client];
            }
            // The key is busy. A duplicate request must not acquire it later.
            None if task_state.is_repeated => task_state.phase = Phase::Leaving(true),
            None => task_state.phase = Phase::Gone,
        }
    }
}

fn describe_execution(before: &State, after: &State, sent: Sent, outcome: &str) -> String {
    // The fence distinguishes older requests from newer ones.
    let fence = if sent.fence == 0 { String::new() } else { format!(" with fence {}", sent.fence) };
    let changed = (0..4).filter(|&task| {
        let [old, new] = [before, after].map(|state| state.tasks[task]);
        (old.phase, old.entry) != (new.phase, new.entry)
    });
    let effects = changed.map(|task| {
        let name = TASKS[task];
        let entry = after.tasks[task].entry.unwrap_or(0);
        match after.tasks[task].phase {
            Phase::Holding => format!("{name} holds with token {entry}"),
            Phase::Waiting => format!("{name} waits with entry {entry}"),
            Phase::Pending => format!("{name} must retry with a new fence"),
            Phase::Gone | Phase::Leaving(_) if entry == 0 => format!("{name} is rejected"),
            _ => format!("{name} has entry {entry}, and does not know"),
        }
    });
    let effects: Vec<_> = effects.collect();
    let effects = if effects.is_empty() { "nothing changes".to_owned() } else { effects.join(", ") };
    format!("{} is executed{fence}{outcome}: {effects}", sent.name())
}

pub(crate) fn entries() -> Vec<Entry> {
    let batch = Batch { requires_distinct_keys: true, repeats: 1 };
    vec![
        entry("W9", "etcd: requests of two tasks in a batch, which is delayed or repeated")
            .holds(batch)
            .slow(),
        entry("W10", "the same, with two requests for one key in a batch").violates(
            &["no two holders", "tokens increase"],
            Batch { requires_distinct_keys: false, ..batch },
        ),
        entry("W11", "W9 without lost or delayed responses").holds(Batch { repeats: 0, ..batch }),
    ]
}
