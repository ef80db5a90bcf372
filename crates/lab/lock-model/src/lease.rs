//! Models a lease and the store that it protects, to show where fencing tokens must be checked (A0–A6).
//!
//! The lock service is perfect here: it never fails, and it shares a clock with its clients. Each client acquires the
//! lock, reads a number from the store, writes the number plus one, and releases the lock. The store is on another
//! machine, so it can execute a request at any later time.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, step},
};

const TTL: u8 = 2;
/// The clock stops here. All remaining steps happen after every lease has expired.
const HORIZON: u8 = 6;

/// The requests whose tokens the store checks.
#[derive(Clone, Copy, PartialEq)]
enum Check {
    Nothing,
    Writes,
    /// Reads and writes, so the store records a holder's token with its first request.
    All,
}

struct Lease {
    clients: u8,
    /// How often each client acquires.
    rounds: u8,
    /// Whether a client checks its clock before each request, and sends nothing after its deadline.
    checks_deadline: bool,
    /// Whether a request is executed in the instant in which it is sent.
    is_instant: bool,
    check: Check,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    time: u8,
    /// Who holds the lock, and until when.
    holder: Option<(usize, u8)>,
    counter: u8,
    clients: Vec<Client>,
    store: Store,
    in_flight: Vec<Request>,
    /// Whether two clients have considered the lock held at the same time.
    overlap: bool,
}

#[derive(Clone, Hash, PartialEq)]
struct Client {
    rounds: u8,
    hold: Option<Hold>,
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct Hold {
    token: u8,
    until: u8,
    work: Work,
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Work {
    Acquired,
    /// The client is waiting for a response from the store.
    Requested,
    Read(u8),
    Done,
    Rejected,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct Store {
    value: u8,
    /// The largest token that was seen in a request that this store checks.
    seen: u8,
    /// The largest token of a write that was executed.
    written: u8,
    stale_write: bool,
    lost_update: bool,
    has_rejected: bool,
}

#[derive(Clone, Copy, Hash, PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    /// The value that a write increments, or `None` for a read.
    replaces: Option<u8>,
    client: usize,
    token: u8,
}

impl Model for Lease {
    type State = State;

    fn initial_state(&self) -> State {
        let client = Client { rounds: self.rounds, hold: None };
        State { clients: vec![client; usize::from(self.clients)], ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        let now = state.time;
        for (index, client) in state.clients.iter().enumerate() {
            let name = NAMES[index];
            let Some(Hold { token, until, work }) = client.hold else {
                if client.rounds > 0 && state.holder.is_none_or(|(_, until)| until <= now) {
                    let token = state.counter + 1;
                    let until = now + TTL;
                    step!(steps, "{name} acquires: token {token}, holds until {until}", |next| {
                        next.acquire(index);
                    });
                }
                continue;
            };
            let in_time = now < until;
            let late = if in_time { "" } else { ", not knowing that time has passed" };
            let mut send = |operation: &str, replaces| {
                let request = Request { replaces, client: index, token };
                let response =
                    || if self.is_instant { self.describe_response(state, request) } else { String::new() };
                steps.add(
                    |_| format!("{name} sends a {operation}, with token {token}{late}{}", response()),
                    |next| self.send(next, request),
                );
            };
            match work {
                Work::Acquired if in_time || !self.checks_deadline => send("read", None),
                Work::Read(value) if in_time || !self.checks_deadline => {
                    send(&format!("write of {}", value + 1), Some(value));
                }
                Work::Done if in_time => {
                    step!(steps, "{name} releases", |next| {
                        (next.holder, next.clients[index].hold) = (None, None);
                    })
                }
                _ => {}
            }
            if !in_time || work == Work::Rejected {
                step!(steps, "{name} stops its work, because its lock is lost", |next| {
                    next.clients[index].hold = None;
                });
            }
        }
        for request in state.in_flight.iter().copied() {
            let operation = if request.replaces.is_some() { "write" } else { "read" };
            steps.add(
                |_| {
                    format!(
                        "{}'s {operation} arrives{}",
                        NAMES[request.client],
                        self.describe_response(state, request)
                    )
                },
                |next| self.execute(next, request),
            );
        }
        if now < HORIZON {
            steps.add(|_| format!("time passes: it is {}", now + 1), |next| next.time += 1);
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| !state.overlap);
        rules.always("no stale write", |_, state| !state.store.stale_write);
        rules.always("no lost update", |_, state| !state.store.lost_update);
        rules.sometimes("every round writes", |model, state| {
            state.store.value == model.clients * model.rounds
        });
        rules.sometimes("a lease expires before the work is done", |_, state| {
            let mut holds = state.clients.iter().filter_map(|client| client.hold);
            holds.any(|hold| hold.until <= state.time && matches!(hold.work, Work::Read(_)))
        });
        rules.sometimes("a delayed request is rejected", |model, state| {
            state.store.has_rejected || model.check == Check::Nothing
        });
    }
}

impl State {
    fn acquire(&mut self, index: usize) {
        let until = self.time + TTL;
        let is_holder = |client: &Client| client.hold.is_some_and(|hold| self.time < hold.until);
        self.overlap |= self.clients.iter().any(is_holder);
        self.counter += 1;
        self.holder = Some((index, until));
        let client = &mut self.clients[index];
        client.rounds -= 1;
        client.hold = Some(Hold { token: self.counter, until, work: Work::Acquired });
    }
}

impl Lease {
    fn send(&self, state: &mut State, request: Request) {
        state.clients[request.client].hold.as_mut().expect("only holders send").work = Work::Requested;
        if self.is_instant {
            return self.execute(state, request);
        }
        state.in_flight.push(request);
        // Requests in flight have no order.
        state.in_flight.sort_unstable();
    }

    fn checks(&self, request: Request) -> bool {
        self.check == Check::All || self.check == Check::Writes && request.replaces.is_some()
    }

    fn rejects(&self, store: &Store, request: Request) -> bool {
        self.checks(request) && request.token < store.seen
    }

    fn execute(&self, state: &mut State, request: Request) {
        state.in_flight.retain(|other| *other != request);
        let Request { replaces, client, token } = request;
        let store = &mut state.store;
        let is_rejected = self.rejects(store, request);
        store.has_rejected |= is_rejected;
        if self.checks(request) && !is_rejected {
            store.seen = token;
        }
        let work = match replaces {
            _ if is_rejected => Work::Rejected,
            None => Work::Read(store.value),
            Some(read) => {
                store.stale_write |= token < store.written;
                store.lost_update |= store.value != read;
                store.written = store.written.max(token);
                store.value = read + 1;
                Work::Done
            }
        };
        // The client ignores the response to a request from an earlier round.
        if let Some(hold) = &mut state.clients[client].hold
            && hold.token == token
        {
            hold.work = work;
        }
    }

    /// Describes the store's response to a request.
    fn describe_response(&self, State { store, .. }: &State, request: Request) -> String {
        match request.replaces {
            _ if self.rejects(store, request) => {
                format!(": rejected, because the store has seen token {}", store.seen)
            }
            None => format!(": it reads {}", store.value),
            Some(read) => format!(": {} becomes {}", store.value, read + 1),
        }
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    let two =
        |checks_deadline, check| Lease { clients: 2, rounds: 2, checks_deadline, is_instant: false, check };
    let instant = |checks_deadline| Lease { is_instant: true, ..two(checks_deadline, Check::Nothing) };
    let three = Lease { clients: 3, ..two(false, Check::All) };
    let both = &["no stale write", "no lost update"];
    vec![
        entry("A0", "clients never pause, and requests take no time").holds(instant(true)),
        entry("A1", "clients never pause, but requests can be delayed")
            .violates(both, two(true, Check::Nothing))
            .and_satisfies_the_rest(),
        entry("A2", "requests take no time, but clients can pause before sending them")
            .violates(both, instant(false))
            .and_satisfies_the_rest(),
        entry("A3", "like A1, with a store that checks the tokens of writes only")
            .violates(&["no lost update"], two(true, Check::Writes))
            .and_satisfies_the_rest(),
        entry("A4", "like A1, with a store that checks the tokens of reads and writes")
            .holds(two(true, Check::All)),
        entry("A5", "the same, with clients that pause anywhere").holds(two(false, Check::All)),
        entry("A6", "the same, with three clients").holds(three).slow(),
    ]
}
