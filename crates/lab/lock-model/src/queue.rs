//! Models queues whose entries belong to sessions, as on etcd and ZooKeeper (W). An entry can disappear while its
//! client waits, a response can be lost, and a request can be executed after its sender has given up.
//!
//! There is no clock: a session can expire whenever its client doesn't consider the lock held. If it expires while the
//! client waits, the client only finds out when it reads the queue.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, fault, step},
};

const CLIENTS: usize = 3;
const ATTEMPTS: [&str; 2] = ["first", "second"];

/// How a waiter decides that it holds the lock.
#[derive(Clone, Copy, PartialEq)]
enum GrantCheck {
    /// Its own entry exists and is first.
    OwnFirst,
    /// No entry has a lower number than its own.
    NothingBefore,
    /// Its own entry exists, and its original predecessor is gone.
    PredecessorGone,
}

/// What prevents an acquire from being executed after its cleanup.
#[derive(Clone, Copy, PartialEq)]
enum Barrier {
    Nothing,
    /// The cleanup changes a per-session value that the acquire compares (etcd).
    Fence,
    /// Requests are executed in the order in which they were sent (ZooKeeper).
    Order,
    /// Like `Order`, but the cleanup searches for the entry on a server that may lag.
    OrderAndStaleRead,
}

#[derive(Clone, Copy)]
struct Queue {
    check: GrantCheck,
    barrier: Barrier,
    attempts: [usize; CLIENTS],
    /// The maximum number of session expiries.
    expiries: u8,
    /// The maximum number of lost responses.
    losses: u8,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    entries: Vec<QueueEntry>,
    number: u8,
    clients: [Client; CLIENTS],
    expiries: u8,
    losses: u8,
    newest: u8,
    has_token_decreased: bool,
    have_held: [bool; CLIENTS],
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct QueueEntry {
    client: usize,
    attempt: usize,
    number: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Client {
    attempts_started: usize,
    /// The session that it thinks it has, and the one that the servers know.
    session: u8,
    server_session: u8,
    fence: u8,
    phase: Phase,
    /// The in-flight requests of each attempt: an acquire with its session and fence, and a release or cleanup.
    acquires: [Option<(u8, u8)>; 2],
    removals: [Option<Removal>; 2],
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Removal {
    Release,
    Cleanup,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Phase {
    #[default]
    Idle,
    Entering {
        floor: u8,
    },
    Waiting {
        number: u8,
        predecessor: Option<u8>,
        floor: u8,
    },
    Holding,
}

impl Model for Queue {
    type State = State;

    fn initial_state(&self) -> State {
        State { expiries: self.expiries, losses: self.losses, ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        for (index, client_state) in state.clients.iter().enumerate() {
            let name = NAMES[index];
            let leave = |next: &mut State, removal| {
                next.clients[index].phase = Phase::Idle;
                next.clients[index].removals[client_state.attempts_started - 1] = Some(removal);
            };
            match client_state.phase {
                Phase::Idle if client_state.session != client_state.server_session => {
                    step!(steps, "{name} detects the expiry, and opens a new session", |next| {
                        next.clients[index].session = client_state.server_session;
                    })
                }
                Phase::Idle if client_state.attempts_started < self.attempts[index] => steps.add(
                    |_| {
                        format!(
                            "{name} sends the acquire of its {} attempt",
                            ATTEMPTS[client_state.attempts_started]
                        )
                    },
                    |next| {
                        let client = &mut next.clients[index];
                        client.acquires[client_state.attempts_started] =
                            Some((client_state.session, client_state.fence));
                        client.attempts_started += 1;
                        client.phase = Phase::Entering { floor: state.newest };
                    },
                ),
                Phase::Idle => {}
                Phase::Entering { .. } | Phase::Waiting { .. } => {
                    if let Phase::Waiting { number, .. } = client_state.phase {
                        steps.add(
                            |next| match next.clients[index].phase {
                                Phase::Holding => {
                                    format!("{name} reads the queue, and holds: token {number}")
                                }
                                _ => format!("{name} reads the queue, finds its entry gone, and leaves"),
                            },
                            |next| self.check(next, index),
                        );
                    }
                    step!(steps, "{name} gives up, and sends a cleanup", |next| leave(
                        next,
                        Removal::Cleanup
                    ));
                }
                Phase::Holding => step!(steps, "{name} releases", |next| leave(next, Removal::Release)),
            }
            for attempt in 0..2 {
                self.server_steps(state, steps, (index, attempt));
            }
            if state.expiries > 0
                && client_state.phase != Phase::Holding
                && client_state.session == client_state.server_session
            {
                fault!(steps, "the session of {name} expires, and its entries are deleted", |next| {
                    next.expiries -= 1;
                    next.clients[index].server_session += 1;
                    next.clients[index].fence = 0;
                    next.entries.retain(|entry| entry.client != index);
                });
            }
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| {
            state.clients.iter().filter(|client| client.phase == Phase::Holding).count() <= 1
        });
        rules.always("tokens increase", |_, state| !state.has_token_decreased);
        rules.sometimes("every client gets the lock", |model, state| {
            (0..CLIENTS).all(|client| model.attempts[client] == 0 || state.have_held[client])
        });
        rules.sometimes("a session expires while its client waits", |model, state| {
            let has_expired = |client: &Client| {
                client.session != client.server_session && matches!(client.phase, Phase::Waiting { .. })
            };
            model.expiries == 0 || state.clients.iter().any(has_expired)
        });
        rules.sometimes("a client gets the lock after its session expired", |model, state| {
            let has_recovered = |client: &Client| client.server_session > 0 && client.phase == Phase::Holding;
            model.expiries == 0 || state.clients.iter().any(has_recovered)
        });
        rules.reachable("no key is stuck", |_, state| {
            state.clients.iter().all(|client| client.phase == Phase::Idle) && state.entries.is_empty()
        });
    }
}

impl Queue {
    /// Adds the steps in which the servers execute the requests of an attempt.
    fn server_steps(&self, state: &State, steps: &mut Steps<'_, State>, (index, attempt): (usize, usize)) {
        let name = NAMES[index];
        let ordinal = ATTEMPTS[attempt];
        let client_state = &state.clients[index];
        for is_lost in [false, true].into_iter().filter(|is_lost| !is_lost || state.losses > 0) {
            let Some(request) = client_state.acquires[attempt] else { break };
            let describe = |next: &State| {
                let mut entries = next.entries.iter();
                let entry = entries.find(|entry| (entry.client, entry.attempt) == (index, attempt));
                let effect =
                    entry.map_or_else(|| "rejected".to_owned(), |entry| format!("entry {}", entry.number));
                let response = match is_lost {
                    true => ", and the response is lost",
                    false if client_state.phase != next.clients[index].phase => "",
                    false => ", and the client no longer waits for the response",
                };
                format!("the acquire of {name}'s {ordinal} attempt is executed: {effect}{response}")
            };
            steps.add_fault(is_lost, describe, |next| self.enter(next, (index, attempt), request, is_lost));
        }
        for is_stale in [false, true] {
            let Some(removal) = client_state.removals[attempt]
                .filter(|_| !is_stale || self.barrier == Barrier::OrderAndStaleRead)
            else {
                break;
            };
            let describe = |next: &State| {
                let operation = if removal == Removal::Cleanup { "cleanup" } else { "release" };
                let stale = if is_stale { ", on a lagging server" } else { "" };
                let is_gone = state.entries != next.entries;
                let effect = if is_gone { "its entry is gone" } else { "it finds no entry" };
                format!("the {operation} of {name}'s {ordinal} attempt is executed{stale}: {effect}")
            };
            steps.add_fault(is_stale, describe, |next| {
                let client = &mut next.clients[index];
                client.removals[attempt] = None;
                if matches!(self.barrier, Barrier::Order | Barrier::OrderAndStaleRead) {
                    // An earlier request has either been executed already or never will be.
                    client.acquires[attempt] = None;
                }
                if !is_stale {
                    client.fence += u8::from(removal == Removal::Cleanup && self.barrier == Barrier::Fence);
                    next.entries.retain(|entry| (entry.client, entry.attempt) != (index, attempt));
                }
            });
        }
    }

    fn enter(
        &self,
        state: &mut State,
        (client, attempt): (usize, usize),
        (session, fence): (u8, u8),
        is_lost: bool,
    ) {
        state.losses -= u8::from(is_lost);
        let client_state = &mut state.clients[client];
        client_state.acquires[attempt] = None;
        let is_valid = session == client_state.server_session
            && (self.barrier != Barrier::Fence || fence == client_state.fence);
        let predecessor = state.entries.last().map(|entry| entry.number);
        if is_valid {
            state.number += 1;
            state.entries.push(QueueEntry { client, attempt, number: state.number });
        }
        if let Phase::Entering { floor } = client_state.phase
            && client_state.attempts_started == attempt + 1
            && !is_lost
        {
            let number = state.number;
            client_state.phase =
                if is_valid { Phase::Waiting { number, predecessor, floor } } else { Phase::Idle };
        }
    }

    fn check(&self, state: &mut State, client: usize) {
        let client_state = &mut state.clients[client];
        let Phase::Waiting { number, predecessor, floor } = client_state.phase else { return };
        let first = state.entries.first();
        let exists = |wanted| state.entries.iter().any(|entry| Some(entry.number) == wanted);
        let holds = match self.check {
            GrantCheck::OwnFirst => first.is_some_and(|first| first.number == number),
            GrantCheck::NothingBefore => first.is_none_or(|first| first.number >= number),
            GrantCheck::PredecessorGone => exists(Some(number)) && !exists(predecessor),
        };
        if holds {
            client_state.phase = Phase::Holding;
            state.has_token_decreased |= number <= floor;
            state.newest = state.newest.max(number);
            state.have_held[client] = true;
        } else if !exists(Some(number)) {
            // The session has expired, so the client has to join the queue again at the back.
            client_state.phase = Phase::Idle;
        }
    }
}

const THREE: Queue = Queue {
    check: GrantCheck::OwnFirst,
    barrier: Barrier::Fence,
    attempts: [2, 1, 1],
    expiries: 1,
    losses: 1,
};

pub(crate) fn entries() -> Vec<Entry> {
    let with_barrier = |barrier| Queue { barrier, attempts: [2, 1, 0], ..THREE };
    let with_check = |check| Queue { check, losses: 0, ..THREE };
    let holders = &["no two holders"];
    let stuck = &["no key is stuck"];
    vec![
        entry("W1", "etcd: waiters' sessions expire, lost responses, a cleanup with a fence")
            .holds(with_barrier(Barrier::Fence)),
        entry("W2", "ZooKeeper: the same, a cleanup that is ordered after its acquire")
            .holds(with_barrier(Barrier::Order)),
        entry("W3", "W1 with three clients").holds(THREE).slow(),
        entry("W4", "W2 with three clients").holds(Queue { barrier: Barrier::Order, ..THREE }).slow(),
        entry("W5", "a waiter holds when no entry has a lower number, even if its own is gone")
            .violates(holders, with_check(GrantCheck::NothingBefore)),
        entry("W6", "a waiter holds when its predecessor is gone")
            .violates(holders, with_check(GrantCheck::PredecessorGone)),
        entry("W7", "an acquire can be executed after its cleanup")
            .violates(stuck, with_barrier(Barrier::Nothing)),
        entry("W8", "an ordered cleanup that searches for the entry on a lagging server")
            .violates(stuck, with_barrier(Barrier::OrderAndStaleRead)),
    ]
}
