//! Counts the votes for a claim, and tells when they decide and what.

use std::time::Duration;

use lock_core::{Error, backend::Effect};

#[derive(Debug)]
pub(crate) enum Vote {
    Granted,
    /// The server votes for another claim, or reserves its vote for another.
    Busy {
        free_in: Duration,
        owner: String,
        /// Whether the other claim is next, and has no vote yet.
        is_next: bool,
        ticket: Option<u64>,
    },
    /// The server would vote for the claim if the token were larger than this.
    Stale(u64),
    Forgot,
    /// The server votes for nobody, since the slot of the key is not open there.
    NotOpen,
    Failed(Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Held,
    /// A majority may vote for the claim if the token is larger.
    Again,
    /// No majority will vote for the claim, since other claims have votes.
    Busy,
    Unavailable,
    /// No majority votes, since the slot of the key is not open.
    NotOpen,
}

#[derive(Debug, Default)]
pub(crate) struct Tally {
    servers: usize,
    pub(crate) granted: usize,
    busy: Vec<(Duration, String)>,
    tickets: Vec<u64>,
    is_reserved: bool,
    stale: usize,
    /// The newest token that a server told when it asked for a larger one.
    pub(crate) newest: u64,
    pub(crate) forgot: usize,
    not_open: usize,
    pub(crate) failures: Vec<Error>,
    /// Whether a server may get another copy of the claim, after its answer.
    pub(crate) may_be_delayed: bool,
}

impl Tally {
    pub(crate) fn of(servers: usize) -> Self {
        Self { servers, ..Self::default() }
    }

    pub(crate) fn count(&mut self, vote: Vote) {
        match vote {
            Vote::Granted => self.granted += 1,
            Vote::Busy { free_in, owner, is_next, ticket } => {
                self.busy.push((free_in, owner));
                self.is_reserved |= is_next;
                self.tickets.extend(ticket);
            }
            Vote::Stale(token) => {
                self.stale += 1;
                self.newest = self.newest.max(token);
            }
            Vote::Forgot => self.forgot += 1,
            Vote::NotOpen => self.not_open += 1,
            Vote::Failed(error) => self.failures.push(error),
        }
    }

    fn majority(&self) -> usize {
        self.servers / 2 + 1
    }

    fn votes(&self) -> usize {
        self.granted + self.busy.len() + self.stale
    }

    fn pending(&self) -> usize {
        self.servers - self.votes() - self.forgot - self.not_open - self.failures.len()
    }

    /// Returns whether a majority has voted, so that the other servers need not be waited for without end.
    pub(crate) fn has_quorum(&self) -> bool {
        self.votes() >= self.majority()
    }

    /// Returns the decision that is certain, whatever the remaining servers answer.
    pub(crate) fn decided(&self) -> Option<Decision> {
        self.decide(self.pending())
    }

    /// Returns the decision if the remaining servers never answer. Needs a quorum.
    pub(crate) fn without_the_rest(&self) -> Decision {
        self.decide(0).unwrap_or(Decision::Busy)
    }

    fn decide(&self, pending: usize) -> Option<Decision> {
        let majority = self.majority();
        if self.granted >= majority {
            return Some(Decision::Held);
        }
        // So many servers cannot vote that the others are no majority; the number of servers is odd.
        if self.forgot + self.not_open + self.failures.len() >= majority {
            return Some(if self.not_open > 0 { Decision::NotOpen } else { Decision::Unavailable });
        }
        if self.granted + pending >= majority {
            return None;
        }
        if self.stale > 0 && self.granted + self.stale + pending >= majority {
            return Some(Decision::Again);
        }
        // With too few votes, `Busy` and `Unavailable` are both still possible. With split votes, the remaining answers
        // decide which claim gives way.
        let certain = self.has_quorum() && (pending == 0 || self.has_majority_for_another());
        certain.then_some(Decision::Busy)
    }

    fn has_majority_for_another(&self) -> bool {
        let held_by = |owner: &String| self.busy.iter().filter(|(_, other)| other == owner).count();
        self.busy.iter().any(|(_, owner)| held_by(owner) >= self.majority())
    }

    /// Returns whether this claim stays while the other claims that split the votes give way. The claim with the
    /// smallest owner id stays. All claims that see its vote agree on that, so one of the claims wins. Without this
    /// rule, 10 of 40 contests of 100 clients had no winner. No claim stays if a waiter is next.
    pub(crate) fn stays(&self, own: &str) -> bool {
        self.granted > 0
            && !self.is_reserved
            && !self.has_majority_for_another()
            && self.busy.iter().all(|(_, other)| own < other.as_str())
    }

    /// Returns the ticket with which the claim can wait: the median of the tickets that the servers gave. Returns
    /// `None` unless a majority will have a place for the claim once the claim has given its votes back.
    pub(crate) fn ticket(&self) -> Option<u64> {
        let mut tickets = self.tickets.clone();
        tickets.sort_unstable();
        let can_wait = self.granted + tickets.len() >= self.majority();
        tickets.get(tickets.len().saturating_sub(1) / 2).copied().filter(|_| can_wait)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.pending() == 0
    }

    pub(crate) fn effect(&self) -> Effect {
        // A claim that has to propose a larger token may have a place in the queue of that server.
        let may_wait = self.stale > 0 || !self.tickets.is_empty();
        if may_wait || self.may_be_delayed || self.may_have_votes() { Effect::Possible } else { Effect::None }
    }

    pub(crate) fn may_have_votes(&self) -> bool {
        self.granted + self.pending() > 0
            || self.failures.iter().any(|failure| failure.effect() == Effect::Possible)
    }

    /// Returns when enough votes of other claims will have ended, if a single other claim has a majority. Otherwise
    /// perhaps nobody has the key, which is then free as soon as all refused claims have given their votes back.
    pub(crate) fn free_in(&self) -> Option<Duration> {
        if !self.has_majority_for_another() {
            return None;
        }
        let mut ends: Vec<_> = self.busy.iter().map(|(free_in, _)| *free_in).collect();
        ends.sort_unstable();
        let needed = self.majority() - self.granted;
        ends.get(needed - 1).copied()
    }

    /// Returns whether each server has refused the claim and given it a place. One that gets its vote back reserves the
    /// key for the claim at once, and so tells it of no release.
    pub(crate) fn has_all_places(&self) -> bool {
        self.tickets.len() == self.servers
    }
}

#[cfg(test)]
mod tests {
    use lock_core::ErrorKind;

    use super::*;

    fn tally(votes: &str) -> Tally {
        let mut tally = Tally::of(5);
        for vote in votes.chars() {
            tally.count(match vote {
                'g' => Vote::Granted,
                's' => Vote::Stale(7),
                '0' => Vote::Forgot,
                '/' => Vote::NotOpen,
                'x' => Vote::Failed(Error::new(ErrorKind::Unavailable, "dead").without_effect()),
                owner => {
                    // Only those in capitals let the claim wait in a queue.
                    let ticket = owner.is_ascii_uppercase().then_some(u64::from(owner));
                    let (free_in, owner) = (Duration::from_millis(9), owner.to_string());
                    Vote::Busy { free_in, owner, is_next: ticket.is_some(), ticket }
                }
            });
        }
        tally
    }

    #[test]
    fn it_is_decided_at_the_first_majority_either_way() {
        use Decision::{Again, Busy, Held, NotOpen, Unavailable};
        for (votes, decision) in [
            ("", None),
            ("gg", None),
            ("ggg", Some(Held)),
            ("ggaag", Some(Held)),
            ("aa", None),
            ("aaa", Some(Busy)),
            ("ggab", None),
            ("ggabb", Some(Busy)),
            ("aab", None),
            ("gaab", None),
            ("xx", None),
            ("xxaa", None),
            ("xxgga", Some(Busy)),
            ("xxaaa", Some(Busy)),
            ("xxx", Some(Unavailable)),
            ("x00", Some(Unavailable)),
            ("ggxx0", Some(Unavailable)),
            ("ss", None),
            ("sss", Some(Again)),
            ("ssa", Some(Again)),
            ("ssaa", Some(Again)),
            ("saaa", Some(Busy)),
            ("ssxx", Some(Again)),
            ("ggg/", Some(Held)),
            ("g//", None),
            ("gg//", None),
            ("aaa//", Some(Busy)),
            ("///", Some(NotOpen)),
            ("/x0", Some(NotOpen)),
            ("gg/xx", Some(NotOpen)),
        ] {
            assert_eq!(tally(votes).decided(), decision, "{votes}");
        }
    }

    #[test]
    fn a_server_that_is_late_is_not_waited_for_without_end() {
        assert!(!tally("gg").has_quorum());
        assert_eq!(tally("ggaa").without_the_rest(), Decision::Busy);
        assert_eq!(tally("ggsa").without_the_rest(), Decision::Again);
    }

    #[test]
    fn the_ticket_is_the_median_of_those_that_were_given() {
        for (votes, ticket) in [
            ("ABC", Some('B')),
            ("ggCAB", Some('B')),
            ("AAZZ", Some('A')),
            ("xxgAB", Some('A')),
            ("xaaAA", None),
        ] {
            assert_eq!(tally(votes).ticket(), ticket.map(u64::from), "{votes}");
        }
        assert_eq!(tally("xxaaa").effect(), Effect::None);
        assert_eq!(
            ["AAAAA", "gAAAA", "sAAAA"].map(|votes| tally(votes).has_all_places()),
            [true, false, false]
        );
        assert_eq!(tally("xxaAx").effect(), Effect::Possible, "it has a place");
    }

    #[test]
    fn only_a_majority_of_one_other_is_waited_for() {
        assert_eq!(tally("aaa").free_in(), Some(Duration::from_millis(9)));
        assert_eq!(tally("gaabb").free_in(), None, "votes are split");
    }

    #[test]
    fn of_those_who_split_the_votes_one_stays() {
        assert!(tally("ggbbc").stays("a"));
        assert!(!tally("aabbc").stays("a"), "nobody sees it");
        assert!(!tally("ggaac").stays("b"));
        assert!(!tally("gbbb").stays("a"), "another holds the key");
        assert!(tally("gbbxx").stays("a"), "which another may hold");
    }

    #[test]
    fn only_what_may_be_left_is_undone() {
        assert_eq!(tally("aaaxx").effect(), Effect::None);
        assert_eq!(tally("aaax").effect(), Effect::Possible, "one has not answered");
        assert_eq!(tally("gaaxx").effect(), Effect::Possible);
        assert_eq!(
            tally("sssxx").effect(),
            Effect::Possible,
            "it may have a place where its token is too old"
        );
    }
}
