//! Models when a waiter on etcd or ZooKeeper can conclude from its predecessor's deletion that it holds the lock,
//! without reading the queue again (W).
//!
//! Four clients are already in the queue. A waiter can read the queue at any time, and its notifications can be delayed
//! for any length of time. A waiter's entry can be deleted without its knowledge, as by an operator. That is excluded
//! for the first entry, because deleting it breaks the lock, which allows two holders by design.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, fault, step},
};

const CLIENTS: usize = 4;

/// How a client receives the notifications for its own entry and for its predecessor.
#[derive(Clone, Copy, PartialEq)]
enum Delivery {
    /// In the order of the changes, as on one ZooKeeper connection.
    Ordered,
    /// In any order, as with two watches on etcd.
    Unordered,
    /// In order, but one may be missing.
    Lossy,
}

#[derive(Clone, Copy)]
struct Notifications {
    delivery: Delivery,
    /// Whether a waiter reads the queue when the entry ahead of its predecessor is gone. Otherwise, it assumes that
    /// only the predecessor is left.
    reads_when_second: bool,
    /// Whether an eviction writes to an entry before it replaces it with a placeholder.
    writes_before_evicting: bool,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    queue: Vec<Node>,
    clients: [Client; CLIENTS],
    /// Whether a client that started further back has acquired the lock from a notification, without a read.
    has_skipped_read: bool,
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct Node {
    client: usize,
    is_placeholder: bool,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct Client {
    phase: Phase,
    /// The entries whose watches haven't fired. Each watch fires once.
    watched: Vec<Node>,
    in_flight: Vec<(Node, Change)>,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Phase {
    #[default]
    Reading,
    HasRead(Ahead),
    Watching(Ahead),
    Holding,
    Left,
}

/// What a waiter knows about the entries ahead of its own.
#[derive(Clone, Copy, Hash, PartialEq)]
struct Ahead {
    predecessor: Node,
    /// The entry that was directly ahead of the predecessor when the waiter chose it.
    next: Option<Node>,
    is_only: bool,
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Change {
    Written,
    Deleted,
}

impl Node {
    fn of(client: usize) -> Self {
        Self { client, is_placeholder: false }
    }
}

impl Client {
    /// Enters a phase that has no watches yet.
    fn restart(&mut self, phase: Phase) {
        *self = Self { phase, ..Self::default() };
    }
}

impl State {
    fn read(&self, client: usize) -> Phase {
        let Some(index) = self.queue.iter().position(|node| *node == Node::of(client)) else {
            return Phase::Left;
        };
        let mut ahead = self.queue[..index].iter().rev().copied();
        ahead.next().map_or(Phase::Holding, |predecessor| {
            Phase::HasRead(Ahead { predecessor, next: ahead.next(), is_only: index == 1 })
        })
    }

    fn notify(&mut self, node: Node, change: Change) {
        for client in self.clients.iter_mut().filter(|client| client.watched.contains(&node)) {
            client.watched.retain(|watched| *watched != node);
            client.in_flight.push((node, change));
        }
    }

    /// Deletes the entry of `client`, or its placeholder.
    fn delete(&mut self, client: usize) {
        if let Some(index) = self.queue.iter().position(|node| node.client == client) {
            let node: Node = self.queue.remove(index);
            self.notify(node, Change::Deleted);
        }
    }

    fn leave(&mut self, client: usize) {
        self.clients[client].restart(Phase::Left);
        self.delete(client);
    }
}

impl Model for Notifications {
    type State = State;

    fn initial_state(&self) -> State {
        State { queue: (0..CLIENTS).map(Node::of).collect(), ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        for (index, client) in state.clients.iter().enumerate() {
            let name = NAMES[index];
            let own = Node::of(index);
            match client.phase {
                Phase::Reading => match state.read(index) {
                    Phase::Left => step!(steps, "{name} finds its entry gone", |next| next.leave(index)),
                    phase => steps.add(
                        |_| format!("{name} reads the queue, and {}", describe(phase)),
                        |next| next.clients[index].phase = phase,
                    ),
                },
                Phase::HasRead(ahead) => {
                    step!(steps, "{name} watches its entry and its predecessor", |next| {
                        let watched: Vec<Node> = vec![own, ahead.predecessor];
                        next.clients[index] = if watched.iter().all(|node| state.queue.contains(node)) {
                            Client { phase: Phase::Watching(ahead), watched, in_flight: Vec::new() }
                        } else {
                            Client::default()
                        };
                    });
                }
                Phase::Watching(ahead) => self.watch(state, steps, index, ahead),
                Phase::Holding => step!(steps, "{name} releases", |next| next.leave(index)),
                Phase::Left => {}
            }
            if state.queue.iter().skip(1).any(|node| *node == own) {
                fault!(steps, "the entry of {name} is deleted", |next| next.delete(index));
            }
            if state.queue.first() == Some(&own) {
                fault!(steps, "{name} is evicted, and a placeholder replaces its entry", |next| {
                    if self.writes_before_evicting {
                        next.notify(own, Change::Written);
                    }
                    next.notify(own, Change::Deleted);
                    next.queue[0].is_placeholder = true;
                });
            }
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| {
            state.clients.iter().filter(|client| client.phase == Phase::Holding).count() <= 1
        });
        rules.sometimes("a waiter from further back gets the lock without a read", |_, state| {
            state.has_skipped_read
        });
        rules.reachable("no key is stuck", |_, state| state.queue.is_empty());
    }
}

impl Notifications {
    /// Adds the steps of a waiter that has set its watches.
    fn watch(self, state: &State, steps: &mut Steps<'_, State>, index: usize, ahead: Ahead) {
        let name = NAMES[index];
        let learn = |next: &mut State| {
            next.clients[index].phase = Phase::Watching(Ahead { is_only: true, ..ahead });
        };
        if self.reads_when_second {
            let is_only = match state.read(index) {
                Phase::HasRead(now) => now.is_only && now.predecessor == ahead.predecessor,
                phase => phase == Phase::Holding,
            };
            if is_only {
                step!(steps, "{name} reads the queue, and at most its predecessor is ahead", learn);
            }
        } else if ahead.next.is_some_and(|node| !state.queue.contains(&node)) {
            step!(steps, "{name} sees that the entry ahead of its predecessor is gone", learn);
        }
        let receivable: usize = if self.delivery == Delivery::Unordered { usize::MAX } else { 1 };
        for (position, (node, change)) in state.clients[index].in_flight.iter().enumerate().take(receivable) {
            let owner = NAMES[node.client];
            let verb = if *change == Change::Deleted { "deleted" } else { "written" };
            if (*node, *change) == (ahead.predecessor, Change::Deleted) && ahead.is_only {
                step!(steps, "{name} is notified that the entry of {owner} was deleted, and holds", |next| {
                    next.clients[index].restart(Phase::Holding);
                    next.has_skipped_read |= ahead.next.is_some();
                });
            } else {
                step!(steps, "{name} is notified that the entry of {owner} was {verb}", |next| {
                    next.clients[index].restart(Phase::Reading);
                });
            }
            if self.delivery == Delivery::Lossy {
                fault!(steps, "the watch of {name} omits that the entry of {owner} was {verb}", |next| {
                    next.clients[index].in_flight.remove(position);
                });
            }
        }
    }
}

fn describe(phase: Phase) -> String {
    match phase {
        Phase::HasRead(Ahead { predecessor, is_only, .. }) => {
            format!("is {}behind {}", if is_only { "second, " } else { "" }, NAMES[predecessor.client])
        }
        _ => "holds".to_owned(),
    }
}

const ZOOKEEPER: Notifications =
    Notifications { delivery: Delivery::Ordered, reads_when_second: true, writes_before_evicting: true };

pub(crate) fn entries() -> Vec<Entry> {
    let holders: &[&str] = &["no two holders"];
    vec![
        entry("W12", "ZooKeeper: a waiter that is second holds when its predecessor is deleted")
            .holds(ZOOKEEPER),
        entry("W13", "a waiter assumes that it is second when the entry ahead of its predecessor is gone")
            .violates(holders, Notifications { reads_when_second: false, ..ZOOKEEPER }),
        entry("W14", "an eviction replaces an entry without writing to it first")
            .violates(holders, Notifications { writes_before_evicting: false, ..ZOOKEEPER }),
        entry("W15", "W12 with two watches that are not ordered, as on etcd")
            .violates(holders, Notifications { delivery: Delivery::Unordered, ..ZOOKEEPER }),
        entry("W16", "W12 with one watch that can omit a deletion")
            .violates(holders, Notifications { delivery: Delivery::Lossy, ..ZOOKEEPER }),
    ]
}
