//! Models sealing a slot on three independent servers while vote requests are in flight (V).
//!
//! The marker is a register on which a majority agrees, and a server keeps voting until it learns of the seal. A claim
//! can therefore reach its majority long after the seal was agreed on, and the scan for held locks must still list it.
//! Two claims compete for one key. Requests and responses can be delayed or lost, and clients retry.
//!
//! There is one seal, which is never reverted, and no copy. A vote lasts as long as its claim, and an expired lease
//! finishes the claim. Every round of the mover is shorter than the time that a server waits after data loss.

use crate::{
    catalogue::{Entry, entry},
    model::{Model, NAMES, Rules, Steps, step},
};

const MAJORITY: usize = 2;

#[derive(Clone, Copy)]
struct Votes {
    omitted: Option<Safeguard>,
    restarts: u8,
}

/// A rule of the protocol, which a model can omit to show that it is needed.
#[derive(Clone, Copy, PartialEq)]
enum Safeguard {
    /// The scan informs a server of the seal before it reads the server's votes.
    SealBeforeScan,
    /// An unresponsive server may have voted for any claim.
    CountUnresponsive,
    /// If two claims may have a majority, the scan is repeated.
    Rescan,
    /// After data loss, a server recovers the marker from a majority of the others. Here that means both.
    Majority,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct State {
    servers: [Server; 3],
    /// Which claims were cancelled, released or lost.
    is_finished: [bool; 2],
    /// Which claims had a vote when a server restarted.
    predates_restart: [bool; 2],
    /// A majority has accepted the seal.
    agreed: bool,
    /// The claims that the scan has listed.
    listed: Option<[bool; 2]>,
    restarts: u8,
    /// A claim counted its majority after the seal was agreed on.
    was_late: bool,
    has_rescanned: bool,
    recovered: bool,
}

#[derive(Clone, Copy, Default, Hash, PartialEq, Eq, PartialOrd, Ord)]
struct Server {
    sealed: bool,
    /// Whether the mover knows that the server has accepted the seal since its last recovery.
    accepted: bool,
    vote: Option<usize>,
    /// While this is set, the server does nothing but query the others.
    has_lost_data: bool,
    /// Whether the other servers reported a seal, once all earlier leases had expired.
    learned: Option<bool>,
    /// The response that each claim has from this server.
    responses: [Response; 2],
    /// Whether the scan has informed the server of the seal.
    is_sealed_by_scan: bool,
    /// The vote that the server reported to the scan.
    scanned: Option<Option<usize>>,
}

/// What a claim knows of its request to a server.
#[derive(Clone, Copy, Default, Hash, PartialEq, Eq, PartialOrd, Ord)]
enum Response {
    /// There is no response yet, so the claim can retry.
    #[default]
    Awaited,
    /// It has the vote.
    Counted,
    /// The claim has no vote, and can't get one any more.
    CleanedUp,
}

impl Model for Votes {
    type State = State;

    fn initial_state(&self) -> State {
        State { restarts: self.restarts, ..State::default() }
    }

    fn steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        for (claim, is_finished) in state.is_finished.into_iter().enumerate() {
            let name = NAMES[claim];
            let text = if state.holds(claim) { "releases the lock, loses it or crashes" } else { "gives up" };
            step!(steps, "{name} {text}", |next| {
                next.is_finished[claim] = true;
            });
            for (index, server) in state.servers.iter().enumerate() {
                let number = index + 1;
                let may_vote =
                    !server.sealed && !server.has_lost_data && server.vote.is_none_or(|vote| vote == claim);
                for has_response in [true, false] {
                    if server.responses[claim] != Response::Awaited || !may_vote {
                        break;
                    }
                    let outcome = if has_response { "who counts it" } else { "and the response is lost" };
                    step!(steps, "server {number} gives its vote to {name}, {outcome}", |next| {
                        next.servers[index].vote = Some(claim);
                        if has_response {
                            next.servers[index].responses[claim] = Response::Counted;
                            next.was_late |= state.agreed && next.holds(claim) && !state.holds(claim);
                        }
                    });
                }
                if is_finished {
                    step!(
                        steps,
                        "server {number} drops any vote for {name}, and rejects its later requests",
                        |next| {
                            let server = &mut next.servers[index];
                            server.vote = server.vote.filter(|vote| *vote != claim);
                            server.responses[claim] = Response::CleanedUp;
                        },
                    );
                }
            }
        }
        for (index, server) in state.servers.iter().enumerate() {
            if server.has_lost_data {
                self.recovery(state, index, steps)
            } else {
                self.mover(state, index, steps)
            }
        }
        if state.scanned().count() >= MAJORITY && state.listed.is_none() {
            self.scan_steps(state, steps);
        }
    }

    fn rules(&self, rules: &mut Rules<Self>) {
        rules.always(LISTED, |_, state| {
            state.listed.is_none_or(|listed| (0..2).all(|claim| listed[claim] || !state.holds(claim)))
        });
        rules.sometimes("a claim counts its majority after the seal", |_, state| state.was_late);
        rules.sometimes("a scan has to be repeated", |_, state| state.has_rescanned);
        rules.sometimes("a server votes after its restart", |model, state| {
            model.restarts == 0 || state.recovered && state.servers.iter().all(|server| server.vote.is_some())
        });
    }

    /// The order of the servers doesn't matter.
    fn canonicalize(&self, state: &mut State) {
        state.servers.sort_unstable();
    }
}

impl State {
    fn holds(&self, claim: usize) -> bool {
        let counted = |server: &&Server| server.responses[claim] == Response::Counted;
        !self.is_finished[claim] && self.servers.iter().filter(counted).count() >= MAJORITY
    }

    fn scanned(&self) -> impl Iterator<Item = Option<usize>> {
        self.servers.iter().filter_map(|server| server.scanned)
    }

    /// Returns whether a claim from before the restart of `server` has finished, or has a majority without it.
    fn is_independent_of(&self, claim: usize, server: usize) -> bool {
        let counts = |(other, voter): &(usize, &Server)| {
            *other != server && voter.responses[claim] == Response::Counted
        };
        let without_it = self.servers.iter().enumerate().filter(counts).count();
        self.is_finished[claim] || !self.predates_restart[claim] || without_it >= MAJORITY
    }
}

impl Votes {
    fn follows(&self, safeguard: Safeguard) -> bool {
        self.omitted != Some(safeguard)
    }

    /// Adds the steps in which a server that lost its data queries the others, and then votes again.
    fn recovery(&self, state: &State, index: usize, steps: &mut Steps<'_, State>) {
        let number = index + 1;
        let is_finished = (0..2).all(|claim| state.is_independent_of(claim, index));
        for (from, other) in
            state.servers.iter().enumerate().filter(|(_, other)| is_finished && !other.has_lost_data)
        {
            let any = state.servers.iter().any(|other| other.sealed);
            let sealed = if self.follows(Safeguard::Majority) { any } else { other.sealed };
            steps.add(
                |_| format!("after all earlier leases expire, server {number} queries server {}", from + 1),
                |next| next.servers[index].learned = Some(sealed),
            );
        }
        if let Some(sealed) = state.servers[index].learned {
            let text = if sealed { "sealed" } else { "open" };
            step!(steps, "server {number} can vote again: the slot is {text}", |next| {
                let server = &mut next.servers[index];
                (server.learned, server.sealed, server.accepted, server.has_lost_data) =
                    (None, sealed, sealed, false);
                // A surviving claim has a majority of the other servers, and can request this vote again.
                for response in server.responses.iter_mut().filter(|response| **response == Response::Counted)
                {
                    *response = Response::Awaited;
                }
                next.recovered = true;
            });
        }
    }

    /// Adds the steps of the mover and its scan on one server, and that server's restart.
    fn mover(&self, state: &State, index: usize, steps: &mut Steps<'_, State>) {
        let server = state.servers[index];
        let number = index + 1;
        step!(steps, "server {number} learns of the seal, and accepts it", |next| {
            (next.servers[index].sealed, next.servers[index].accepted) = (true, true);
            next.agreed |= next.servers.iter().filter(|server| server.accepted).count() >= MAJORITY;
        });
        if state.restarts > 0 {
            step!(steps, "server {number} restarts without its data", |next| {
                next.restarts -= 1;
                let counted =
                    |claim: usize| move |server: &Server| server.responses[claim] == Response::Counted;
                next.predates_restart = [0, 1].map(|claim| state.servers.iter().any(counted(claim)));
                let Server { accepted, responses, scanned, .. } = server;
                next.servers[index] =
                    Server { has_lost_data: true, accepted, responses, scanned, ..Server::default() };
            });
        }
        if !state.agreed || state.listed.is_some() || server.scanned.is_some() {
            return;
        }
        if self.follows(Safeguard::SealBeforeScan) && !server.is_sealed_by_scan {
            step!(steps, "the scan informs server {number} of the seal", |next| {
                (next.servers[index].sealed, next.servers[index].is_sealed_by_scan) = (true, true);
            });
        } else {
            let vote = server.vote.map_or("no vote", |claim| NAMES[claim]);
            step!(steps, "the scan queries server {number}: {vote}", |next| {
                next.servers[index].scanned = Some(server.vote);
            });
        }
    }

    /// Adds the step in which a scan with enough responses lists the held locks or starts again.
    fn scan_steps(&self, state: &State, steps: &mut Steps<'_, State>) {
        let unresponsive =
            if self.follows(Safeguard::CountUnresponsive) { 3 - state.scanned().count() } else { 0 };
        let may_hold = |claim: &usize| {
            let votes = state.scanned().filter(|vote| *vote == Some(*claim)).count();
            votes > 0 && votes + unresponsive >= MAJORITY
        };
        let holders: Vec<_> = (0..2).filter(may_hold).collect();
        if holders.len() > 1 && self.follows(Safeguard::Rescan) {
            return step!(steps, "two claims may hold the lock, so the scan restarts", |next| {
                next.servers
                    .iter_mut()
                    .for_each(|server| (server.is_sealed_by_scan, server.scanned) = (false, None));
                next.has_rescanned = true;
            });
        }
        let holder = holders.first().copied();
        steps.add(
            |_| match holder {
                None => "the scan lists no lock".to_owned(),
                Some(claim) => format!("the scan lists the lock of {}", NAMES[claim]),
            },
            |next| next.listed = Some([0, 1].map(|claim| holder == Some(claim))),
        );
    }
}

const LISTED: &str = "every hold is listed";

pub(crate) fn entries() -> Vec<Entry> {
    let votes = |restarts| Votes { omitted: None, restarts };
    let without = |safeguard| Votes { omitted: Some(safeguard), restarts: 0 };
    let from_one = Votes { restarts: 1, ..without(Safeguard::Majority) };
    vec![
        entry("V1", "votes of three servers, a seal, and a scan that first informs each server of it")
            .holds(votes(0)),
        entry("V2", "the same, and a server restarts without its data").holds(votes(1)).slow(),
        entry("V3", "like V1, if the scan only reads")
            .violates(&[LISTED], without(Safeguard::SealBeforeScan)),
        entry("V4", "like V1, if only locks with a majority of known votes are listed")
            .violates(&[LISTED], without(Safeguard::CountUnresponsive)),
        entry("V5", "like V1, if the first of two possible holders is listed")
            .violates(&[LISTED], without(Safeguard::Rescan)),
        entry("V6", "like V2, if the restarted server learns the marker from one other")
            .violates(&[LISTED], from_one),
    ]
}
