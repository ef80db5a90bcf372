//! Queues in sessions, as on etcd and ZooKeeper (W): entries that vanish while one waits, replies that are lost, and
//! what is executed after its sender gave up.
//!
//! There is no clock: a session may end at any time at which its client does not believe. A client whose session ended
//! while it waited does not know until it looks.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, fault, step},
};

const CLIENTS: usize = 3;
const ATTEMPTS: [&str; 2] = ["first", "second"];

/// How a waiter learns that it holds.
#[derive(Clone, Copy, PartialEq)]
enum Look {
    /// Its own entry is there, and first.
    OwnFirst,
    /// Nothing is before the number of its entry.
    NothingBefore,
    /// Its own entry is there, and the one that was before it when it entered is gone.
    PredecessorGone,
}

/// What keeps an acquire from being executed after its undo.
#[derive(Clone, Copy, PartialEq)]
enum Guard {
    Nothing,
    /// The undo changes a value of the session that the acquire compares (etcd).
    Fence,
    /// Requests are executed in the order in which they were sent (ZooKeeper).
    Order,
    /// They are, but the undo looks for the entry at a server that may lag.
    OrderAndStaleLook,
}

#[derive(Clone, Copy)]
struct Queue {
    look: Look,
    guard: Guard,
    attempts: [usize; CLIENTS],
    /// How often a session ends, at most.
    expiries: u8,
    /// How often a reply is lost, at most.
    losses: u8,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    entries: Vec<Place>,
    number: u8,
    clients: [Client; CLIENTS],
    expiries: u8,
    losses: u8,
    newest: u8,
    token_went_back: bool,
    have_held: [bool; CLIENTS],
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct Place {
    client: usize,
    attempt: usize,
    number: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Client {
    made: usize,
    /// The session that it thinks it has, and the one that the servers know.
    session: u8,
    alive: u8,
    fence: u8,
    phase: Phase,
    /// What is under way of each attempt: an acquire, with its session and its fence, and what ends it.
    acquires: [Option<(u8, u8)>; 2],
    ends: [Option<End>; 2],
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum End {
    Release,
    Undo,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Phase {
    #[default]
    Idle,
    Entering {
        floor: u8,
    },
    Waits {
        number: u8,
        before: Option<u8>,
        floor: u8,
    },
    Holds,
}

impl Model for Queue {
    type State = State;

    fn first(&self) -> State {
        State { expiries: self.expiries, losses: self.losses, ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        for (index, it) in state.clients.iter().enumerate() {
            let name = NAMES[index];
            let leave = |next: &mut State, end| {
                next.clients[index].phase = Phase::Idle;
                next.clients[index].ends[it.made - 1] = Some(end);
            };
            match it.phase {
                Phase::Idle if it.session != it.alive => {
                    step!(steps, "{name} notices, and opens a session", |next| {
                        next.clients[index].session = it.alive;
                    })
                }
                Phase::Idle if it.made < self.attempts[index] => steps.add(
                    |_| format!("{name} sends the acquire of its {} attempt", ATTEMPTS[it.made]),
                    |next| {
                        let client = &mut next.clients[index];
                        client.acquires[it.made] = Some((it.session, it.fence));
                        client.made += 1;
                        client.phase = Phase::Entering { floor: state.newest };
                    },
                ),
                Phase::Idle => {}
                Phase::Entering { .. } | Phase::Waits { .. } => {
                    if let Phase::Waits { number, .. } = it.phase {
                        steps.add(
                            |next| match next.clients[index].phase {
                                Phase::Holds => format!("{name} looks, and holds: token {number}"),
                                _ => format!("{name} looks, finds its entry gone, and leaves"),
                            },
                            |next| self.look(next, index),
                        );
                    }
                    step!(steps, "{name} gives up, and sends an undo", |next| leave(next, End::Undo));
                }
                Phase::Holds => step!(steps, "{name} releases", |next| leave(next, End::Release)),
            }
            for attempt in 0..2 {
                self.executions(state, steps, (index, attempt));
            }
            if state.expiries > 0 && it.phase != Phase::Holds && it.session == it.alive {
                fault!(steps, "the session of {name} ends, with its entries", |next| {
                    next.expiries -= 1;
                    next.clients[index].alive += 1;
                    next.clients[index].fence = 0;
                    next.entries.retain(|place| place.client != index);
                });
            }
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| {
            state.clients.iter().filter(|client| client.phase == Phase::Holds).count() <= 1
        });
        rules.always("tokens increase", |_, state| !state.token_went_back);
        rules.sometimes("each has held", |model, state| {
            (0..CLIENTS).all(|client| model.attempts[client] == 0 || state.have_held[client])
        });
        rules.sometimes("a session ends while its client waits", |model, state| {
            let is_void = |client: &Client| {
                client.session != client.alive && matches!(client.phase, Phase::Waits { .. })
            };
            model.expiries == 0 || state.clients.iter().any(is_void)
        });
        rules.sometimes("one whose entry vanished holds in the end", |model, state| {
            let is_back = |client: &Client| client.alive > 0 && client.phase == Phase::Holds;
            model.expiries == 0 || state.clients.iter().any(is_back)
        });
        rules.reachable("no key is stuck", |_, state| {
            state.clients.iter().all(|client| client.phase == Phase::Idle) && state.entries.is_empty()
        });
    }
}

impl Queue {
    /// The requests of an attempt are executed.
    fn executions(&self, state: &State, steps: &mut Steps<'_, State>, (index, attempt): (usize, usize)) {
        let (name, of, it) = (NAMES[index], ATTEMPTS[attempt], &state.clients[index]);
        for is_lost in [false, true].into_iter().filter(|is_lost| !is_lost || state.losses > 0) {
            let Some(request) = it.acquires[attempt] else { break };
            let tell = |next: &State| {
                let mut places = next.entries.iter();
                let place = places.find(|place| (place.client, place.attempt) == (index, attempt));
                let effect =
                    place.map_or_else(|| "refused".to_owned(), |place| format!("entry {}", place.number));
                let answer = match is_lost {
                    true => ", and the reply is lost",
                    false if it.phase != next.clients[index].phase => "",
                    false => ", and nobody waits for the reply",
                };
                format!("the acquire of {name}'s {of} attempt is executed: {effect}{answer}")
            };
            steps.add_fault(is_lost, tell, |next| self.enter(next, (index, attempt), request, is_lost));
        }
        for is_stale in [false, true] {
            let Some(end) = it.ends[attempt].filter(|_| !is_stale || self.guard == Guard::OrderAndStaleLook)
            else {
                break;
            };
            let tell = |next: &State| {
                let what = if end == End::Undo { "undo" } else { "release" };
                let stale = if is_stale { ", at a server that lags" } else { "" };
                let is_gone = state.entries != next.entries;
                let effect = if is_gone { "its entry is gone" } else { "nothing is there" };
                format!("the {what} of {name}'s {of} attempt is executed{stale}: {effect}")
            };
            steps.add_fault(is_stale, tell, |next| {
                let client = &mut next.clients[index];
                client.ends[attempt] = None;
                if matches!(self.guard, Guard::Order | Guard::OrderAndStaleLook) {
                    // Whatever was sent before was executed before, or never is.
                    client.acquires[attempt] = None;
                }
                if !is_stale {
                    client.fence += u8::from(end == End::Undo && self.guard == Guard::Fence);
                    next.entries.retain(|place| (place.client, place.attempt) != (index, attempt));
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
        let it = &mut state.clients[client];
        it.acquires[attempt] = None;
        let is_valid = session == it.alive && (self.guard != Guard::Fence || fence == it.fence);
        let before = state.entries.last().map(|place| place.number);
        if is_valid {
            state.number += 1;
            state.entries.push(Place { client, attempt, number: state.number });
        }
        if let Phase::Entering { floor } = it.phase
            && it.made == attempt + 1
            && !is_lost
        {
            let number = state.number;
            it.phase = if is_valid { Phase::Waits { number, before, floor } } else { Phase::Idle };
        }
    }

    fn look(&self, state: &mut State, client: usize) {
        let it = &mut state.clients[client];
        let Phase::Waits { number, before, floor } = it.phase else { return };
        let (first, is_there) =
            (state.entries.first(), |wanted| state.entries.iter().any(|place| Some(place.number) == wanted));
        let holds = match self.look {
            Look::OwnFirst => first.is_some_and(|first| first.number == number),
            Look::NothingBefore => first.is_none_or(|first| first.number >= number),
            Look::PredecessorGone => is_there(Some(number)) && !is_there(before),
        };
        if holds {
            it.phase = Phase::Holds;
            state.token_went_back |= number <= floor;
            state.newest = state.newest.max(number);
            state.have_held[client] = true;
        } else if !is_there(Some(number)) {
            // Its session ended: it queues again, at the end.
            it.phase = Phase::Idle;
        }
    }
}

const THREE: Queue =
    Queue { look: Look::OwnFirst, guard: Guard::Fence, attempts: [2, 1, 1], expiries: 1, losses: 1 };

pub(crate) fn entries() -> Vec<Entry> {
    let guarded = |guard| Queue { guard, attempts: [2, 1, 0], ..THREE };
    let looking = |look| Queue { look, losses: 0, ..THREE };
    let (holders, stuck) = (&["no two holders"], &["no key is stuck"]);
    vec![
        entry("W1", "etcd: sessions that end while one waits, lost replies, an undo with a fence")
            .holds(guarded(Guard::Fence)),
        entry("W2", "ZooKeeper: the same, an undo that is ordered after its acquire")
            .holds(guarded(Guard::Order)),
        entry("W3", "W1 with three clients").holds(THREE).long(),
        entry("W4", "W2 with three clients").holds(Queue { guard: Guard::Order, ..THREE }).long(),
        entry("W5", "a waiter holds when nothing is before its number, its own entry or not")
            .refutes(holders, looking(Look::NothingBefore)),
        entry("W6", "a waiter holds when its predecessor is gone")
            .refutes(holders, looking(Look::PredecessorGone)),
        entry("W7", "an undo that nothing keeps its acquire from overtaking")
            .refutes(stuck, guarded(Guard::Nothing)),
        entry("W8", "an ordered undo that looks for the entry at a server that lags")
            .refutes(stuck, guarded(Guard::OrderAndStaleLook)),
    ]
}
