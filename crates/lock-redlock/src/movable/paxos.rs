//! The rules by which a majority of servers agrees on the value of a register. This file only computes; `registers.rs`
//! sends the requests.
//!
//! Servers that know nothing of each other cannot compare and set: two changes from the same value could each reach a
//! minority, and neither could be undone with certainty. So the servers agree by CASPaxos, in rounds:
//!
//! 1. The client picks a ballot and asks all servers to promise that they accept no proposal with a smaller ballot.
//!    Each server also returns the proposal that it accepted last.
//! 2. After the promises of a majority, only the returned proposal with the largest ballot can have been agreed on.
//!    Without any proposal the register has no value. If the client wants to change exactly what was found, it proposes
//!    the new value. Otherwise it proposes the found value again.
//! 3. A proposal that a majority accepts is agreed on. The client then tells all servers.
//!
//! A server that has promised a larger ballot refuses, and the client begins another round with a ballot above that.

use std::fmt;

/// The number of a proposal. No two proposals have the same ballot, and the larger ballot counts.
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

    /// Reads what [`Display`](fmt::Display) writes.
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
    /// Reads what [`Display`](fmt::Display) writes.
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
pub(super) struct Known {
    pub(super) promised: Ballot,
    pub(super) accepted: Option<Proposal>,
    pub(super) learned: Option<Proposal>,
}

impl Known {
    /// Takes over each part of `other` that is larger. Merged over a majority, this is the state that a server needs
    /// after it forgot everything.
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
/// proposal, or has accepted nothing. Returns `None` if more than one answer is possible.
pub(super) fn agreed(known: &[Known], majority: usize) -> Option<Option<&Proposal>> {
    let candidates = known.iter().map(|known| known.accepted.as_ref());
    candidates.into_iter().find(|agreed| known.len() - lagging(known, *agreed).count() >= majority)
}

/// Returns what those servers know that have not accepted and learned what was `agreed` on.
pub(super) fn lagging<'a>(
    known: &'a [Known],
    agreed: Option<&'a Proposal>,
) -> impl Iterator<Item = &'a Known> {
    known.iter().filter(move |known| known.accepted != known.learned || known.accepted.as_ref() != agreed)
}

/// Returns the proposal that may have been agreed on, from the proposals that a majority returned with its promises.
pub(super) fn largest(accepted: impl IntoIterator<Item = Proposal>) -> Option<Proposal> {
    accepted.into_iter().max_by_key(|proposal| proposal.ballot)
}

/// The purpose of a round.
#[derive(Clone, Debug)]
pub(super) enum Wish {
    /// To read the value with certainty.
    Read,
    /// To change the value, if the register has exactly the value `from`.
    Change {
        from: Option<String>,
        to: String,
        /// Whether the new value was proposed in an earlier round, whose outcome is unknown.
        was_proposed: bool,
    },
}

impl Wish {
    pub(super) fn change(from: Option<String>, to: String) -> Self {
        Self::Change { from, to, was_proposed: false }
    }

    /// Returns the value to propose if `present` may have been agreed on, and whether the change is done once the
    /// servers agree on the proposal. There is nothing to propose if the register has no value, unless the wish is to
    /// give it the first.
    pub(super) fn proposal(&mut self, present: Option<&str>) -> (Option<String>, bool) {
        match self {
            Self::Change { from, to, was_proposed } if from.as_deref() == present => {
                *was_proposed = true;
                (Some(to.clone()), true)
            }
            Self::Change { to, was_proposed: true, .. } if present == Some(to.as_str()) => {
                (Some(to.clone()), true)
            }
            _ => (present.map(str::to_owned), false),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn ballots_compare_as_texts_too() {
        let ballots = [(1, 7), (1, 8), (2, 0), (9, u64::MAX), (10, 0), (u32::MAX, u64::MAX)];
        let ballots = ballots.map(|(round, proposer)| Ballot { round, proposer });
        for pair in ballots.windows(2) {
            assert!(pair[0] < pair[1] && pair[0].to_string() < pair[1].to_string(), "{pair:?}");
        }
        let proposal = Proposal { ballot: ballots[3], value: "sealed 3 b 4 00000000000000aa".to_owned() };
        assert_eq!(Proposal::parse(&proposal.to_string()), Some(proposal));
    }

    const MAJORITY: usize = 2;

    /// A client with a wish, which has perhaps the promises of a majority.
    struct Proposer {
        wish: Wish,
        ballot: Ballot,
        proposed: Option<(Proposal, bool)>,
        is_done: Option<bool>,
    }

    impl Proposer {
        /// Sends the next request to those servers that `hear` it, and counts the answers that come back. The servers
        /// follow the rules of the scripts.
        fn step(&mut self, servers: &mut [Known; 3], mut hears: impl FnMut() -> bool) {
            let (mut accepted, mut yes) = (Vec::new(), 0);
            for server in servers.iter_mut() {
                if !hears() {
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
                if hears() {
                    yes += 1;
                    accepted.extend(server.accepted.clone());
                }
            }
            match self.proposed.take() {
                Some((_, is_done)) if yes >= MAJORITY => self.is_done = Some(is_done),
                None if yes >= MAJORITY => {
                    let present = largest(accepted).map(|present| present.value);
                    match self.wish.proposal(present.as_deref()) {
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

    /// Clients propose at once, in any order, and requests and answers are lost.
    #[test]
    fn of_two_changes_from_one_value_one_is_made() {
        let mut wins = [0; 4];
        for seed in 0..5_000 {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut servers = [(); 3].map(|()| Known::default());
            let change = |from: Option<&str>, to: &str| Wish::change(from.map(str::to_owned), to.to_owned());
            let wishes = [
                change(None, "a"),
                change(None, "b"),
                change(Some("a"), "c"),
                change(Some("a"), "d"),
                Wish::Read,
            ];
            let mut number = 0;
            let mut proposers = wishes.map(|wish| {
                number += 1;
                Proposer {
                    wish,
                    ballot: Ballot { round: 1, proposer: number },
                    proposed: None,
                    is_done: None,
                }
            });
            for _ in 0..random.random_range(5..60) {
                let proposer = &mut proposers[random.random_range(0..5)];
                if proposer.is_done.is_none() {
                    proposer.step(&mut servers, || random.random_bool(0.8));
                }
            }
            // Whoever asks in the end finds what was changed last.
            let last = Ballot { round: 1_000, proposer: 0 };
            let mut reader = Proposer { wish: Wish::Read, ballot: last, proposed: None, is_done: None };
            reader.step(&mut servers, || true);
            let value = reader.proposed.map(|(proposal, _)| proposal.value);
            let won = [0, 1, 2, 3].map(|index: usize| proposers[index].is_done == Some(true));
            for (index, (name, rivals)) in
                [("a", "b"), ("b", "acd"), ("c", "abd"), ("d", "abc")].iter().enumerate()
            {
                wins[index] += usize::from(won[index]);
                let is_last = value.as_deref().is_some_and(|value| !rivals.contains(value));
                assert!(!won[index] || is_last, "seed {seed}: {name} was made, and then {value:?}");
            }
        }
        assert!(wins.iter().all(|wins| *wins > 100), "{wins:?}");
    }

    #[test]
    fn what_a_minority_accepted_is_not_read() {
        let proposal = |round, value: &str| {
            Some(Proposal { ballot: Ballot { round, proposer: 1 }, value: value.to_owned() })
        };
        let known = |accepted: Option<Proposal>, learned| {
            let promised = accepted.as_ref().map(|accepted| accepted.ballot).unwrap_or_default();
            Known { promised, accepted, learned }
        };
        let old = || known(proposal(1, "a"), proposal(1, "a"));
        let half = || known(proposal(2, "b"), proposal(1, "a"));
        let new = || known(proposal(2, "b"), proposal(2, "b"));
        for (known, expected) in [
            (vec![old(), old(), half()], Some(Some("a"))),
            (vec![old(), half(), half()], None),
            (vec![half(), new()], None),
            (vec![old(), new()], None),
            (vec![old(), new(), new()], Some(Some("b"))),
            (vec![Known::default(), Known::default()], Some(None)),
        ] {
            let read = agreed(&known, MAJORITY).map(|read| read.map(|read| &*read.value));
            assert_eq!(read, expected, "{known:?}");
        }
        let mut merged = old();
        for other in [half(), old()] {
            merged.merge(&other);
            assert_eq!(merged, half());
        }
    }
}
