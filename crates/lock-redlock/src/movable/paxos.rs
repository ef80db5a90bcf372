//! The rules by which a majority of servers agrees on the value of a register. This file does no I/O; `proposer.rs`
//! sends the requests.
//!
//! Independent servers can't provide compare-and-swap directly: two changes from the same value could each reach a
//! minority, and neither could be rolled back safely. The client therefore runs rounds of CASPaxos:
//!
//! 1. It picks a ballot, and requests a promise from each server not to accept any proposal with a smaller ballot. Each
//!    server also returns the last proposal that it accepted.
//! 2. Once a majority has promised, only the returned proposal with the largest ballot can have been agreed on. If
//!    there is none, the register has no value. If the client finds the value that it expects, it proposes the new one.
//!    Otherwise it proposes the current value again.
//! 3. A proposal that a majority accepts is agreed on. The client then announces it to all servers.
//!
//! A server that has promised a larger ballot rejects the request, and the client retries with an even larger one.

use std::fmt;

/// The unique number of a proposal. A larger ballot takes precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ballot {
    round: u32,
    proposer: u64,
}

impl Ballot {
    /// Returns the first ballot of a new proposer.
    pub(super) fn random() -> Self {
        Self { round: 1, proposer: rand::random() }
    }

    /// Returns the proposer's next ballot, which is also larger than `other`.
    pub(super) fn above(self, other: Self) -> Self {
        Self { round: self.round.max(other.round).saturating_add(1), ..self }
    }

    /// Parses the output of [`Display`](fmt::Display).
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (round, proposer) = text.split_once('.')?;
        Some(Self { round: round.parse().ok()?, proposer: proposer.parse().ok()? })
    }
}

/// All ballots have the same width, so that scripts can compare them as text.
impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}.{:020}", self.round, self.proposer)
    }
}

/// A proposed value with its ballot. Servers accept proposals, and learn which of them were agreed on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) ballot: Ballot,
    pub(super) value: String,
}

impl Proposal {
    /// Parses the output of [`Display`](fmt::Display).
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (ballot, value) = text.split_once(' ')?;
        Some(Self { ballot: Ballot::parse(ballot)?, value: value.to_owned() })
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.ballot, self.value)
    }
}

/// The state of a register on one server; see `prepare.lua`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RegisterState {
    pub(super) promised: Ballot,
    pub(super) accepted: Option<Proposal>,
    pub(super) learned: Option<Proposal>,
}

impl RegisterState {
    /// Keeps the newer of the two values for each field. Merging the states of a majority yields the state to restore
    /// on a server that has lost its data.
    pub(super) fn merge(&mut self, other: &Self) {
        let larger = |own: &mut Option<Proposal>, other: &Option<Proposal>| {
            if other.as_ref().map(|other| other.ballot) > own.as_ref().map(|own| own.ballot) {
                own.clone_from(other);
            }
        };
        self.promised = self.promised.max(other.promised);
        larger(&mut self.accepted, &other.accepted);
        larger(&mut self.learned, &other.learned);
    }
}

/// Returns the proposal that was agreed on last, if that is certain: a majority has accepted and learned the same
/// proposal, or has accepted nothing. Returns `None` if the states are inconclusive.
pub(super) fn agreed(states: &[RegisterState], majority: usize) -> Option<Option<&Proposal>> {
    let candidates = states.iter().map(|state| state.accepted.as_ref());
    candidates.into_iter().find(|agreed| states.len() - lagging(states, *agreed).count() >= majority)
}

/// Returns the states of the servers that have not both accepted and learned the `agreed` proposal.
pub(super) fn lagging<'a>(
    states: &'a [RegisterState],
    agreed: Option<&'a Proposal>,
) -> impl Iterator<Item = &'a RegisterState> {
    states.iter().filter(move |state| state.accepted != state.learned || state.accepted.as_ref() != agreed)
}

/// Returns the proposal that may have been agreed on, from the proposals that a majority returned with its promises.
pub(super) fn largest(accepted: impl IntoIterator<Item = Proposal>) -> Option<Proposal> {
    accepted.into_iter().max_by_key(|proposal| proposal.ballot)
}

/// The purpose of a round.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    /// Reads the agreed value.
    Read,
    /// Changes the value if it is currently `from`.
    Change {
        from: Option<String>,
        to: String,
        /// Whether the new value was proposed in an earlier round, whose outcome is unknown.
        was_proposed: bool,
    },
}

impl Operation {
    pub(super) fn change(from: Option<String>, to: String) -> Self {
        Self::Change { from, to, was_proposed: false }
    }

    /// Returns the value to propose, given that `current` may have been agreed on, and whether agreeing on it completes
    /// the change. There is nothing to propose for an empty register, unless this operation sets its first value.
    pub(super) fn proposal(&mut self, current: Option<&str>) -> (Option<String>, bool) {
        match self {
            Self::Change { from, to, was_proposed } if from.as_deref() == current => {
                *was_proposed = true;
                (Some(to.clone()), true)
            }
            Self::Change { to, was_proposed: true, .. } if current == Some(to.as_str()) => {
                (Some(to.clone()), true)
            }
            _ => (current.map(str::to_owned), false),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn ballots_sort_the_same_as_text() {
        let ballots = [(1, 7), (1, 8), (2, 0), (9, u64::MAX), (10, 0), (u32::MAX, u64::MAX)];
        let ballots = ballots.map(|(round, proposer)| Ballot { round, proposer });
        for pair in ballots.windows(2) {
            assert!(pair[0] < pair[1] && pair[0].to_string() < pair[1].to_string(), "{pair:?}");
        }
        let proposal = Proposal { ballot: ballots[3], value: "sealed 3 b 4 00000000000000aa".to_owned() };
        assert_eq!(Proposal::parse(&proposal.to_string()), Some(proposal));
    }

    const MAJORITY: usize = 2;

    /// A simulated client that is running an operation, and may have the promises of a majority.
    struct Proposer {
        operation: Operation,
        ballot: Ballot,
        proposed: Option<(Proposal, bool)>,
        is_done: Option<bool>,
    }

    impl Proposer {
        /// Sends the next request and counts the responses. `is_delivered` decides whether each message arrives. The
        /// servers follow the same rules as the scripts.
        fn step(&mut self, servers: &mut [RegisterState; 3], mut is_delivered: impl FnMut() -> bool) {
            let mut accepted = Vec::new();
            let mut yes = 0;
            for server in servers.iter_mut() {
                if !is_delivered() {
                    continue;
                }
                if server.promised > self.ballot {
                    self.ballot = self.ballot.above(server.promised);
                    self.proposed = None;
                    return;
                }
                server.promised = self.ballot;
                if let Some((proposal, _)) = &self.proposed {
                    server.accepted = Some(proposal.clone());
                }
                if is_delivered() {
                    yes += 1;
                    accepted.extend(server.accepted.clone());
                }
            }
            match self.proposed.take() {
                Some((_, is_done)) if yes >= MAJORITY => self.is_done = Some(is_done),
                None if yes >= MAJORITY => {
                    let current = largest(accepted).map(|current| current.value);
                    match self.operation.proposal(current.as_deref()) {
                        (None, is_done) => self.is_done = Some(is_done),
                        (Some(value), is_done) => {
                            self.proposed = Some((Proposal { ballot: self.ballot, value }, is_done));
                        }
                    }
                }
                _ => self.ballot = self.ballot.above(self.ballot),
            }
        }
    }

    /// Clients propose concurrently and in random order, while some requests and responses are lost.
    #[test]
    fn at_most_one_conflicting_change_succeeds() {
        let mut wins = [0; 4];
        for seed in 0..5_000 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let mut servers = [(); 3].map(|()| RegisterState::default());
            let change =
                |from: Option<&str>, to: &str| Operation::change(from.map(str::to_owned), to.to_owned());
            let operations = [
                change(None, "a"),
                change(None, "b"),
                change(Some("a"), "c"),
                change(Some("a"), "d"),
                Operation::Read,
            ];
            let mut number = 0;
            let mut proposers = operations.map(|operation| {
                number += 1;
                Proposer {
                    operation,
                    ballot: Ballot { round: 1, proposer: number },
                    proposed: None,
                    is_done: None,
                }
            });
            for _ in 0..rng.random_range(5..60) {
                let proposer = &mut proposers[rng.random_range(0..5)];
                if proposer.is_done.is_none() {
                    proposer.step(&mut servers, || rng.random_bool(0.8));
                }
            }
            // A final read must return the last successful change.
            let last = Ballot { round: 1_000, proposer: 0 };
            let mut reader =
                Proposer { operation: Operation::Read, ballot: last, proposed: None, is_done: None };
            reader.step(&mut servers, || true);
            let value = reader.proposed.map(|(proposal, _)| proposal.value);
            let won = [0, 1, 2, 3].map(|index: usize| proposers[index].is_done == Some(true));
            for (index, (name, conflicts)) in
                [("a", "b"), ("b", "acd"), ("c", "abd"), ("d", "abc")].iter().enumerate()
            {
                wins[index] += usize::from(won[index]);
                let is_last = value.as_deref().is_some_and(|value| !conflicts.contains(value));
                assert!(!won[index] || is_last, "seed {seed}: {name} was written, but {value:?} was read");
            }
        }
        assert!(wins.iter().all(|wins| *wins > 100), "{wins:?}");
    }

    #[test]
    fn value_accepted_by_a_minority_is_not_read() {
        let proposal = |round, value: &str| {
            Some(Proposal { ballot: Ballot { round, proposer: 1 }, value: value.to_owned() })
        };
        let state = |accepted: Option<Proposal>, learned| {
            let promised = accepted.as_ref().map(|accepted| accepted.ballot).unwrap_or_default();
            RegisterState { promised, accepted, learned }
        };
        let old = || state(proposal(1, "a"), proposal(1, "a"));
        let half = || state(proposal(2, "b"), proposal(1, "a"));
        let new = || state(proposal(2, "b"), proposal(2, "b"));
        for (states, expected) in [
            (vec![old(), old(), half()], Some(Some("a"))),
            (vec![old(), half(), half()], None),
            (vec![half(), new()], None),
            (vec![old(), new()], None),
            (vec![old(), new(), new()], Some(Some("b"))),
            (vec![RegisterState::default(), RegisterState::default()], Some(None)),
        ] {
            let read = agreed(&states, MAJORITY).map(|read| read.map(|read| &*read.value));
            assert_eq!(read, expected, "{states:?}");
        }
        let mut merged = old();
        for other in [half(), old()] {
            merged.merge(&other);
            assert_eq!(merged, half());
        }
    }
}
