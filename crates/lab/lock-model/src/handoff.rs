//! The direct handoff on a lease store: a release grants the key to the first waiter and notifies it (H1–H8).
//!
//! Requests and notifications arrive at any later time, in any order, or never. The server never fails and shares an
//! exact clock with its clients. An operator can evict one holder, in either of the two ways.
//!
//! The model allows more than the real stores do. A release may or may not grant the key, however long the waiter has
//! waited. Any acquire gets a free key, and a waiter accepts a grant for as long as its deadline hasn't passed.
//!
//! A response arrives in the step in which its request is executed. A later response would only shorten the time for
//! which the client considers the lock held, and a client that gets none gives up.

use std::{
    fmt::{self, Display, Formatter},
    mem,
};

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, step},
};

const TTL: u8 = 2;
/// The clock stops here, which leaves time for leases that start at different times to expire.
const HORIZON: u8 = TTL + 1;
/// How many attempts each client makes.
const ATTEMPTS: u8 = 2;

/// The protocol, or the way in which it is broken.
#[derive(Clone, Copy, PartialEq)]
enum Handoff {
    Correct,
    /// Notifications can report grants that the server doesn't have, so the waiter confirms each with a read.
    Confirms,
    /// Notifications can report grants that the server doesn't have, and the waiter trusts them.
    TrustsFalseGrants,
    /// The waiter accepts a grant that is older than its last response.
    IgnoresOrder,
    /// The waiter counts a granted lease from the arrival of the notification.
    CountsFromNotification,
    /// The waiter accepts a grant that was made to an earlier attempt.
    IgnoresOwner,
    /// The server frees the key again if it sees no subscriber for the notification.
    TakesGrantBack,
    /// The cleanup of a waiter only removes it from the queue.
    OnlyLeavesQueue,
}

#[derive(Clone, Default, Hash, PartialEq)]
struct State {
    time: u8,
    /// The lease on the server, which is removed when it expires.
    lease: Option<Lease>,
    queue: Vec<Claim>,
    counter: u8,
    clients: [Client; 2],
    requests: Vec<(Claim, Request)>,
    /// The grants that were published, with their tokens.
    notifications: Vec<(Claim, u8)>,
    /// The token with which a client last started to hold the lock.
    last_token: u8,
    has_old_token: bool,
    eviction: Option<Eviction>,
}

/// An eviction of the lock with this token.
#[derive(Clone, Copy, Hash, PartialEq)]
enum Eviction {
    /// The key is free immediately, so this lock may overlap with later ones.
    Immediate(u8),
    /// The key stays locked until the lease expires or its holder releases it.
    Safe(u8),
}

/// Represents an owner ID.
#[derive(Clone, Copy, Hash, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    client: usize,
    attempt: u8,
}

#[derive(Clone, Copy, Hash, PartialEq)]
struct Lease {
    claim: Claim,
    token: u8,
    until: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Client {
    attempt: u8,
    phase: Phase,
}

/// `first` and `last` are the times at which the attempt sent its first and its latest acquire. `newest` is the
/// server's token counter as of the last response.
#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Phase {
    #[default]
    Idle,
    Acquiring {
        first: u8,
        last: u8,
    },
    Queued {
        first: u8,
        newest: u8,
    },
    Holding {
        token: u8,
        until: u8,
        is_direct: bool,
    },
}

#[derive(Clone, Copy, Hash, PartialEq, Eq, PartialOrd, Ord)]
enum Request {
    Acquire,
    Release,
    Cleanup,
    LeaveQueue,
}

impl Display for Claim {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}'s attempt {}", NAMES[self.client], self.attempt)
    }
}

impl Model for Handoff {
    type State = State;

    fn initial_state(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        for client in 0..state.clients.len() {
            self.client_steps(state, client, steps);
        }
        for &(claim, request) in &state.requests {
            match request {
                Request::Acquire => steps.add(
                    |after| match after.lease_of(claim) {
                        Some(Lease { token, until, .. }) => {
                            format!("the server grants the acquire of {claim}: token {token}, until {until}")
                        }
                        None => format!("the server queues {claim}"),
                    },
                    |next| next.acquire(claim),
                ),
                _ => self.release_steps(state, claim, request, steps),
            }
        }
        if let (Some(Lease { claim, token, .. }), None) = (state.lease, state.eviction) {
            step!(steps, "an operator evicts {claim} and frees the key", |next| {
                next.eviction = Some(Eviction::Immediate(token));
                next.lease = None;
            });
            step!(steps, "an operator evicts {claim} and leaves the key locked", |next| {
                next.eviction = Some(Eviction::Safe(token));
            });
        }
        if state.time < HORIZON {
            let now = state.time + 1;
            let expires = state.lease.is_some_and(|lease| lease.until == now);
            let expiry = if expires { ", and the lease expires" } else { "" };
            step!(steps, "time passes: it is {now}{expiry}", |next| {
                next.time = now;
                next.lease.take_if(|_| expires);
            });
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always("no two holders", |_, state| {
            let holds = |client: &&Client| match client.phase {
                Phase::Holding { token, until, .. } => state.time < until && !state.may_overlap(token),
                _ => false,
            };
            state.clients.iter().filter(holds).count() < 2
        });
        rules.always("tokens increase", |_, state| !state.has_old_token);
        // Otherwise the claim could be granted the key again, and its renewals would hide that it was evicted.
        rules.always("no holder is queued", |_, state| {
            !state.queue.iter().any(|&claim| {
                state.is_current(claim) && matches!(state.clients[claim.client].phase, Phase::Holding { .. })
            })
        });
        rules.always("no lease outlives its cleanup", |_, state| {
            state.lease.is_none_or(|Lease { claim, .. }| {
                state.is_current(claim) || state.requests.iter().any(|(sender, _)| *sender == claim)
            })
        });
        rules.sometimes("a waiter holds the lock without another acquire", |_, state| {
            state.clients.iter().any(|client| matches!(client.phase, Phase::Holding { is_direct: true, .. }))
        });
        rules.sometimes("a waiter is queued again before its notification arrives", |_, state| {
            state.notifications.iter().any(|(claim, _)| state.queue.contains(claim))
        });
        rules.sometimes("a waiter that gave up is granted the key", |_, state| {
            state.lease.is_some_and(|Lease { claim, token, .. }| {
                state.notifications.contains(&(claim, token))
                    && state.requests.contains(&(claim, Request::Cleanup))
            })
        });
    }

    /// Discards the notifications that no attempt can accept any more, except the one for the current lease.
    fn canonicalize(&self, state: &mut State) {
        if *self != Self::IgnoresOwner {
            let mut notifications: Vec<(Claim, u8)> = mem::take(&mut state.notifications);
            notifications.retain(|(claim, token)| {
                state.is_current(*claim) || state.lease.is_some_and(|lease| lease.token == *token)
            });
            state.notifications = notifications;
        }
    }
}

impl Handoff {
    fn client_steps(self, state: &State, client: usize, steps: &mut Steps<'_, State>) {
        let name = NAMES[client];
        let now = state.time;
        let Client { attempt, phase } = state.clients[client];
        let claim = Claim { client, attempt };
        match phase {
            Phase::Idle if attempt < ATTEMPTS => {
                let attempt = attempt + 1;
                step!(steps, "{name} starts attempt {attempt} and sends an acquire", |next| {
                    next.clients[client].attempt = attempt;
                    let phase = Phase::Acquiring { first: now, last: now };
                    next.send(Claim { client, attempt }, Request::Acquire, phase);
                });
            }
            Phase::Idle => {}
            Phase::Acquiring { .. } => {
                step!(steps, "{name} gives up", |next| next.send(claim, Request::Cleanup, Phase::Idle));
            }
            Phase::Queued { first, newest } => {
                step!(steps, "{name} sends its acquire again", |next| {
                    next.send(claim, Request::Acquire, Phase::Acquiring { first, last: now });
                });
                let cleanup =
                    if self == Self::OnlyLeavesQueue { Request::LeaveQueue } else { Request::Cleanup };
                step!(steps, "{name} gives up", |next| next.send(claim, cleanup, Phase::Idle));
                let until = TTL + if self == Self::CountsFromNotification { now } else { first };
                if now >= until {
                    return;
                }
                // A false notification can arrive at any time, so it needs no state.
                if self == Self::Confirms {
                    if let Some(Lease { token, .. }) = state.lease_of(claim) {
                        step!(steps, "{name} confirms token {token}, and holds until {until}", |next| {
                            next.hold(client, token, until, true);
                        });
                    }
                    return;
                }
                if self == Self::TrustsFalseGrants {
                    step!(steps, "{name} is notified of a grant that the server doesn't have", |next| {
                        next.hold(client, newest + 1, until, true);
                    });
                }
                for &(owner, token) in &state.notifications {
                    let is_own = owner == claim || self == Self::IgnoresOwner && owner.client == client;
                    if is_own && (token > newest || self == Self::IgnoresOrder) {
                        step!(
                            steps,
                            "{name} is notified of token {token}, and holds until {until}",
                            |next| {
                                next.notifications.retain(|other| *other != (owner, token));
                                next.hold(client, token, until, true);
                            }
                        );
                    }
                }
            }
            Phase::Holding { .. } => {
                step!(steps, "{name} sends a release", |next| next.send(
                    claim,
                    Request::Release,
                    Phase::Idle
                ));
            }
        }
    }

    /// Adds the ways in which the server can execute a release or a cleanup.
    fn release_steps(self, state: &State, claim: Claim, request: Request, steps: &mut Steps<'_, State>) {
        let operation = if request == Request::Release { "release" } else { "cleanup" };
        if request == Request::LeaveQueue || state.lease.is_none_or(|lease| lease.claim != claim) {
            step!(steps, "the {operation} of {claim} arrives, and frees nothing", |next| next
                .remove_claim(claim));
            return;
        }
        step!(steps, "the {operation} of {claim} frees the key", |next| {
            next.remove_claim(claim);
            next.lease = None;
        });
        let Some(&waiter) = state.queue.iter().find(|waiter| **waiter != claim) else { return };
        let token = state.counter + 1;
        let until = state.time + TTL;
        let hand_off = |next: &mut State| {
            next.remove_claim(claim);
            next.grant(waiter, token);
            next.notifications.push((waiter, token));
        };
        step!(
            steps,
            "the {operation} of {claim} grants the key to {waiter}: token {token}, until {until}",
            hand_off
        );
        if self == Self::TakesGrantBack {
            step!(
                steps,
                "the {operation} of {claim} publishes token {token} for {waiter}, and takes it back",
                |next| {
                    hand_off(next);
                    next.lease = None;
                }
            );
        }
    }
}

impl State {
    /// Returns whether the client still waits for or holds the lock with `claim`.
    fn is_current(&self, claim: Claim) -> bool {
        let Client { attempt, phase } = self.clients[claim.client];
        attempt == claim.attempt && phase != Phase::Idle
    }

    /// Returns the lease of `claim`, unless it was evicted.
    fn lease_of(&self, claim: Claim) -> Option<Lease> {
        self.lease.filter(|lease| lease.claim == claim && self.eviction != Some(Eviction::Safe(lease.token)))
    }

    fn may_overlap(&self, token: u8) -> bool {
        self.eviction == Some(Eviction::Immediate(token))
    }

    fn send(&mut self, claim: Claim, request: Request, phase: Phase) {
        self.clients[claim.client].phase = phase;
        self.requests.push((claim, request));
        // Requests in flight have no order.
        self.requests.sort_unstable();
    }

    fn hold(&mut self, client: usize, token: u8, until: u8, is_direct: bool) {
        if !self.may_overlap(token) {
            self.has_old_token |= token <= self.last_token;
            self.last_token = token;
        }
        self.clients[client].phase = Phase::Holding { token, until, is_direct };
    }

    fn grant(&mut self, claim: Claim, token: u8) {
        self.queue.retain(|waiter| *waiter != claim);
        self.counter = token;
        self.lease = Some(Lease { claim, token, until: self.time + TTL });
    }

    /// Executes an acquire. If the claim already has the key, it gets the same token and a full lease.
    fn acquire(&mut self, claim: Claim) {
        self.requests.retain(|request| *request != (claim, Request::Acquire));
        let token: Option<u8> = match self.lease {
            None => Some(self.counter + 1),
            Some(_) => self.lease_of(claim).map(|lease| lease.token),
        };
        match token {
            Some(token) => self.grant(claim, token),
            None if self.queue.contains(&claim) => {}
            None => self.queue.push(claim),
        }
        if self.is_current(claim)
            && let Phase::Acquiring { first, last } = self.clients[claim.client].phase
        {
            match token {
                Some(token) if self.time < last + TTL => self.hold(claim.client, token, last + TTL, false),
                // The response is too late to be used.
                Some(_) => self.send(claim, Request::Cleanup, Phase::Idle),
                None => self.clients[claim.client].phase = Phase::Queued { first, newest: self.counter },
            }
        }
    }

    /// Removes a claim from the queue. The server rejects its delayed requests from now on.
    fn remove_claim(&mut self, claim: Claim) {
        self.queue.retain(|waiter| *waiter != claim);
        self.requests.retain(|(sender, _)| *sender != claim);
    }
}

pub(crate) fn entries() -> Vec<Entry> {
    let two_holders: &[&str] = &["no two holders"];
    vec![
        entry("H1", "a release grants the key to the first waiter").holds(Handoff::Correct),
        entry("H2", "the waiter accepts a grant that is older than its last response")
            .violates(&["no holder is queued"], Handoff::IgnoresOrder),
        entry("H3", "the waiter counts the lease from the notification")
            .violates(two_holders, Handoff::CountsFromNotification),
        entry("H4", "the notification has no owner ID").violates(two_holders, Handoff::IgnoresOwner),
        entry("H5", "a published grant is taken back").violates(two_holders, Handoff::TakesGrantBack),
        entry("H6", "a waiter's cleanup only removes it from the queue")
            .violates(&["no lease outlives its cleanup"], Handoff::OnlyLeavesQueue),
        entry("H7", "notifications can be false, and the waiter confirms them").holds(Handoff::Confirms),
        entry("H8", "notifications can be false, and the waiter trusts them")
            .violates(two_holders, Handoff::TrustsFalseGrants),
    ]
}
