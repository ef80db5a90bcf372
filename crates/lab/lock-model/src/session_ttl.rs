//! Models servers that expire a session or lease sooner than the TTL that they granted (T).
//!
//! `A` holds the lock through a session, and `B` acquires it as soon as the servers expire that session.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, Rules, Steps, step},
};

/// The session of `A` on the servers, and how much longer `A` considers the lock held.
#[derive(Clone, Copy, Hash, PartialEq)]
struct Session {
    /// How long the session lasts without a request from its client.
    ttl: u8,
    remaining: u8,
    validity: u8,
}

impl Session {
    fn has_two_holders(self) -> bool {
        self.validity > 0 && self.remaining == 0
    }

    fn tick(&mut self) {
        self.remaining = self.remaining.saturating_sub(1);
        self.validity = self.validity.saturating_sub(1);
    }

    fn describe_tick(self) -> String {
        let expiry = if self.remaining == 1 { ": A's session expires, and B acquires the key" } else { "" };
        format!("time passes{expiry}")
    }

    /// Restarts the session's timer with a new TTL, unless it has expired.
    fn renew(&mut self, ttl: u8) {
        if self.remaining > 0 {
            (self.ttl, self.remaining) = (ttl, ttl);
        }
    }
}

/// Each etcd member has its own minimum TTL, and the current leader's minimum applies.
struct Etcd {
    /// Whether the client caps the granted TTL at the requested one.
    caps_ttl: bool,
}

const REQUESTED_TTL: u8 = 2;
/// The first leader's minimum TTL.
const MIN_TTL: u8 = 3;

#[derive(Clone, Copy, Hash, PartialEq)]
struct Lease {
    leader_is_first: bool,
    session: Session,
}

impl Model for Etcd {
    type State = Lease;

    fn initial_state(&self) -> Lease {
        Lease {
            leader_is_first: true,
            session: Session { ttl: MIN_TTL, remaining: MIN_TTL, validity: self.validity(MIN_TTL) },
        }
    }

    fn steps(&self, state: &Lease, steps: &mut Steps<'_, Lease>) {
        steps.add(|_| state.session.describe_tick(), |next| next.session.tick());
        if state.session.validity > 0 && state.session.remaining > 0 {
            let granted = if state.leader_is_first { MIN_TTL } else { REQUESTED_TTL };
            let validity = self.validity(granted);
            step!(steps, "A's keep-alive succeeds with TTL {granted}; A holds for {validity}", |next| {
                next.session = Session { ttl: granted, remaining: granted, validity };
            });
        }
        if state.leader_is_first {
            step!(
                steps,
                "another leader is elected, and renews A's lease with TTL {REQUESTED_TTL}",
                |next| {
                    next.leader_is_first = false;
                    next.session.renew(REQUESTED_TTL);
                }
            );
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| !state.session.has_two_holders());
        rules.sometimes("the new leader receives a keep-alive", |_, state| {
            !state.leader_is_first && state.session.validity == REQUESTED_TTL
        });
        rules.sometimes("a lease expires", |_, state| state.session.remaining == 0);
    }
}

impl Etcd {
    fn validity(&self, granted: u8) -> u8 {
        if self.caps_ttl { granted.min(REQUESTED_TTL) } else { granted }
    }
}

/// On ZooKeeper, moving a session to another connection sets its timeout again, within the limits of the server
/// process. That process can exit at any time, and be replaced by one with a lower limit.
#[derive(Clone, Copy)]
struct ZooKeeper {
    strategy: Strategy,
    /// Whether the connections of an exited process break before its replacement starts to serve.
    exit_breaks_connections: bool,
}

/// The first process's session timeout. The client relies on two thirds of it after each quorum check.
const LONG: u8 = 3;
const VALIDITY: u8 = 2;
/// The session timeout of its replacement.
const SHORT: u8 = 1;

/// How a client moves its session when its connection broke.
#[derive(Clone, Copy, PartialEq)]
enum Strategy {
    /// It moves the session without any check.
    Immediate,
    /// It first opens a probe session to learn the process's timeout. If the response to the move is lost, it uses the
    /// probe to check that the process is still running, and gives up otherwise.
    Probing,
    /// It also gives up as soon as the probe's connection breaks.
    ProbingAndWatching,
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct ZkState {
    process: Process,
    session: Session,
    phase: Phase,
    /// Whether a request to move the session is in flight.
    is_moving: bool,
    was_moved: bool,
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Process {
    First,
    None,
    Next,
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Phase {
    Connected,
    Disconnected,
    Probed,
    Moving,
    Lost,
}

impl Model for ZooKeeper {
    type State = ZkState;

    fn initial_state(&self) -> ZkState {
        ZkState {
            process: Process::First,
            session: Session { ttl: LONG, remaining: LONG, validity: VALIDITY },
            phase: Phase::Connected,
            is_moving: false,
            was_moved: false,
        }
    }

    fn steps(&self, state: &ZkState, steps: &mut Steps<'_, ZkState>) {
        let ZkState { process, session, phase, .. } = *state;
        steps.add(|_| session.describe_tick(), |next| next.session.tick());
        match phase {
            // A client that has lost its lock sends no more requests.
            _ if session.validity == 0 => {}
            Phase::Connected => {
                step!(steps, "A's connection breaks", |next| {
                    next.phase = Phase::Disconnected;
                });
                if process == Process::First && session.remaining > 0 {
                    step!(steps, "A's session passes a quorum check: A holds for {VALIDITY}", |next| {
                        next.session = Session { remaining: session.ttl, validity: VALIDITY, ..session };
                    });
                }
            }
            Phase::Disconnected if self.strategy != Strategy::Immediate => {
                if process == Process::First {
                    step!(steps, "A opens a probe session with timeout {LONG}", |next| {
                        next.phase = Phase::Probed;
                    });
                }
            }
            Phase::Disconnected | Phase::Probed => {
                step!(steps, "A sends a request to move its session to a new connection", |next| {
                    (next.phase, next.is_moving) = (Phase::Moving, true);
                })
            }
            Phase::Moving => {
                let loses = self.strategy != Strategy::Immediate && process != Process::First;
                let suffix = if loses { ", and gives its session up" } else { "" };
                step!(steps, "A stops waiting{suffix}", |next| {
                    if loses {
                        next.lose()
                    } else {
                        (next.phase, next.is_moving) = (Phase::Disconnected, false)
                    }
                });
            }
            Phase::Lost => {}
        }
        if state.is_moving && session.remaining > 0 && process != Process::None {
            let ttl = if process == Process::First { LONG } else { SHORT };
            for has_response in [true, false] {
                let describe = |next: &ZkState| {
                    let response = match next.phase {
                        _ if !has_response => ", and the response is lost",
                        Phase::Lost => ", and A gives it up",
                        _ => "",
                    };
                    format!("the move is executed: A's session has timeout {ttl}{response}")
                };
                steps.add(describe, |next| {
                    next.is_moving = false;
                    next.session.renew(ttl);
                    if has_response && phase == Phase::Moving {
                        match process {
                            Process::First => (next.phase, next.was_moved) = (Phase::Connected, true),
                            _ => next.lose(),
                        }
                    }
                });
            }
        }
        match process {
            Process::First => steps.add(
                |next| {
                    match next.phase {
                        Phase::Lost if phase != Phase::Lost => {
                            "the process exits, and A gives its session up"
                        }
                        _ => "the process exits",
                    }
                    .to_owned()
                },
                |next| {
                    next.process = Process::None;
                    match phase {
                        _ if !self.exit_breaks_connections => {}
                        Phase::Connected | Phase::Probed => next.phase = Phase::Disconnected,
                        Phase::Moving if self.strategy == Strategy::ProbingAndWatching => next.lose(),
                        _ => {}
                    }
                },
            ),
            Process::None => {
                step!(steps, "a new process replaces it, with session timeout {SHORT}", |next| {
                    next.process = Process::Next;
                })
            }
            Process::Next => {}
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| !state.session.has_two_holders());
        rules.sometimes("a session is moved", |_, state| state.was_moved);
        rules.sometimes("a session expires", |_, state| state.session.remaining == 0);
    }
}

impl ZkState {
    fn lose(&mut self) {
        (self.phase, self.session.validity, self.is_moving) = (Phase::Lost, 0, false);
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    let etcd = |caps_ttl| Etcd { caps_ttl };
    let zookeeper = |strategy| ZooKeeper { strategy, exit_breaks_connections: true };
    let undetected_exit =
        ZooKeeper { strategy: Strategy::ProbingAndWatching, exit_breaks_connections: false };
    let holders = &["no two holders"];
    let probing_title = "the client probes the session timeout before the move, and again if there \
                        is no response";
    vec![
        entry("T1", "etcd: a client relies on the granted TTL, and the next leader has a lower minimum")
            .violates(holders, etcd(false)),
        entry("T2", "the same, but the client caps the TTL at the requested one").holds(etcd(true)),
        entry("T3", "ZooKeeper: a session is moved, and the response has its new timeout")
            .violates(holders, zookeeper(Strategy::Immediate)),
        entry("T4", probing_title).violates(holders, zookeeper(Strategy::Probing)),
        entry("T5", "the same, and the session is given up as soon as that process exits")
            .holds(zookeeper(Strategy::ProbingAndWatching)),
        entry("T6", "the same, where a process can exit without breaking its connections")
            .violates(holders, undetected_exit),
    ]
}
