//! Sessions and leases that servers come to keep for less than they told (T).
//!
//! `A` holds by virtue of a session, and `B` has the key as soon as the servers end that session.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, Rules, Steps, step},
};

/// What the servers know of the session of `A`, and for how long `A` believes.
#[derive(Clone, Copy, Hash, PartialEq)]
struct Session {
    /// For how long it is kept without a word of its client, and for how long still.
    term: u8,
    left: u8,
    belief: u8,
}

impl Session {
    fn has_two_holders(self) -> bool {
        self.belief > 0 && self.left == 0
    }

    fn tick(&mut self) {
        self.left = self.left.saturating_sub(1);
        self.belief = self.belief.saturating_sub(1);
    }

    fn tell_tick(self) -> String {
        let ends = if self.left == 1 { ": the servers end A's session, and B has the key" } else { "" };
        format!("time passes{ends}")
    }

    /// It begins anew, if it has not ended.
    fn keep(&mut self, term: u8) {
        if self.left > 0 {
            (self.term, self.left) = (term, term);
        }
    }
}

/// Each member of etcd keeps a lease for no less than its own least, and what counts is the present leader's.
struct Etcd {
    /// Whether a client believes for no longer than it asked for, whatever it is told.
    believes_what_it_asked: bool,
}

const ASKED: u8 = 2;
/// For how long the first leader keeps a lease for which less was asked.
const LEAST: u8 = 3;

#[derive(Clone, Copy, Hash, PartialEq)]
struct Lease {
    leader_is_first: bool,
    session: Session,
}

impl Model for Etcd {
    type State = Lease;

    fn first(&self) -> Lease {
        Lease {
            leader_is_first: true,
            session: Session { term: LEAST, left: LEAST, belief: self.belief(LEAST) },
        }
    }

    fn steps(&self, state: &Lease, steps: &mut Steps<'_, Lease>) {
        steps.add(|_| state.session.tell_tick(), |next| next.session.tick());
        if state.session.belief > 0 && state.session.left > 0 {
            let told = if state.leader_is_first { LEAST } else { ASKED };
            let belief = self.belief(told);
            step!(steps, "A's keep-alive is answered: kept for {told}; A holds for {belief}", |next| {
                next.session = Session { term: told, left: told, belief };
            });
        }
        if state.leader_is_first {
            step!(steps, "another leader is elected, and keeps A's lease for {ASKED}", |next| {
                next.leader_is_first = false;
                next.session.keep(ASKED);
            });
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| !state.session.has_two_holders());
        rules.sometimes("the new leader is asked", |_, state| {
            !state.leader_is_first && state.session.belief == ASKED
        });
        rules.sometimes("a lease ends", |_, state| state.session.left == 0);
    }
}

impl Etcd {
    fn belief(&self, told: u8) -> u8 {
        if self.believes_what_it_asked { told.min(ASKED) } else { told }
    }
}

/// On ZooKeeper each move of a session to another connection sets its timeout anew, within the bounds of the process
/// that executes it. The process at the address may end at any time, and another come that keeps sessions for less.
#[derive(Clone, Copy)]
struct ZooKeeper {
    way: Way,
    /// Whether the end of a process breaks its connections before another serves at its address.
    tells_ends: bool,
}

/// For how long the first process keeps a session; two thirds of that are believed after each vote.
const LONG: u8 = 3;
const BELIEF: u8 = 2;
/// For how long the next one does.
const SHORT: u8 = 1;

/// How a client moves its session when its connection broke.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    /// At once.
    Blindly,
    /// It first opens another session, which tells for how long the process keeps sessions. If the answer to the move
    /// is lost, it asks over that other session whether the process is still there, and gives up if it is not.
    Probing,
    /// It also gives up as soon as the connection of that other session breaks.
    ProbingAndWatching,
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct Moving {
    process: Process,
    session: Session,
    phase: Phase,
    /// A move that may still be executed.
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
    Cut,
    Probed,
    Moves,
    Over,
}

impl Model for ZooKeeper {
    type State = Moving;

    fn first(&self) -> Moving {
        Moving {
            process: Process::First,
            session: Session { term: LONG, left: LONG, belief: BELIEF },
            phase: Phase::Connected,
            is_moving: false,
            was_moved: false,
        }
    }

    fn steps(&self, state: &Moving, steps: &mut Steps<'_, Moving>) {
        let Moving { process, session, phase, .. } = *state;
        steps.add(|_| session.tell_tick(), |next| next.session.tick());
        match phase {
            // Whoever believes no longer asks for nothing.
            _ if session.belief == 0 => {}
            Phase::Connected => {
                step!(steps, "A's connection breaks", |next| {
                    next.phase = Phase::Cut;
                });
                if process == Process::First && session.left > 0 {
                    step!(steps, "A's session has a vote: A holds for {BELIEF}", |next| {
                        next.session = Session { left: session.term, belief: BELIEF, ..session };
                    });
                }
            }
            Phase::Cut if self.way != Way::Blindly => {
                if process == Process::First {
                    step!(steps, "A opens another session, which is kept for {LONG}", |next| {
                        next.phase = Phase::Probed;
                    });
                }
            }
            Phase::Cut | Phase::Probed => {
                step!(steps, "A asks for its session to be moved to a new connection", |next| {
                    (next.phase, next.is_moving) = (Phase::Moves, true);
                })
            }
            Phase::Moves => {
                let loses = self.way != Way::Blindly && process != Process::First;
                let then = if loses { ", and gives its session up" } else { "" };
                step!(steps, "A waits no longer{then}", |next| {
                    if loses { next.lose() } else { (next.phase, next.is_moving) = (Phase::Cut, false) }
                });
            }
            Phase::Over => {}
        }
        if state.is_moving && session.left > 0 && process != Process::None {
            let term = if process == Process::First { LONG } else { SHORT };
            for is_answered in [true, false] {
                let tell = |next: &Moving| {
                    let answer = match next.phase {
                        _ if !is_answered => ", and the answer is lost",
                        Phase::Over => ", and A gives it up",
                        _ => "",
                    };
                    format!("the move is executed: A's session is kept for {term}{answer}")
                };
                steps.add(tell, |next| {
                    next.is_moving = false;
                    next.session.keep(term);
                    if is_answered && phase == Phase::Moves {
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
                        Phase::Over if phase != Phase::Over => "the process ends, and A gives its session up",
                        _ => "the process ends",
                    }
                    .to_owned()
                },
                |next| {
                    next.process = Process::None;
                    match phase {
                        _ if !self.tells_ends => {}
                        Phase::Connected | Phase::Probed => next.phase = Phase::Cut,
                        Phase::Moves if self.way == Way::ProbingAndWatching => next.lose(),
                        _ => {}
                    }
                },
            ),
            Process::None => {
                step!(steps, "another comes in its place, which keeps sessions for {SHORT}", |next| {
                    next.process = Process::Next;
                })
            }
            Process::Next => {}
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| !state.session.has_two_holders());
        rules.sometimes("a session is moved", |_, state| state.was_moved);
        rules.sometimes("a session ends", |_, state| state.session.left == 0);
    }
}

impl Moving {
    fn lose(&mut self) {
        (self.phase, self.session.belief, self.is_moving) = (Phase::Over, 0, false);
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    let etcd = |believes_what_it_asked| Etcd { believes_what_it_asked };
    let zookeeper = |way| ZooKeeper { way, tells_ends: true };
    let in_silence = ZooKeeper { way: Way::ProbingAndWatching, tells_ends: false };
    let holders = &["no two holders"];
    let asked_before = "the client asks before the move for how long the process keeps sessions, and again if there \
                        is no answer";
    vec![
        entry(
            "T1",
            "etcd: a client holds for as long as a leader says, and the next leader keeps leases for less",
        )
        .refutes(holders, etcd(false)),
        entry("T2", "the same, and it holds for no longer than it asked for").holds(etcd(true)),
        entry("T3", "ZooKeeper: a session is moved, and the answer says for how long it is kept")
            .refutes(holders, zookeeper(Way::Blindly)),
        entry("T4", asked_before).refutes(holders, zookeeper(Way::Probing)),
        entry("T5", "the same, and the session is given up as soon as that process ends")
            .holds(zookeeper(Way::ProbingAndWatching)),
        entry("T6", "the same, where a process may end in silence").refutes(holders, in_silence),
    ]
}
