//! Counts the votes of one round, and determines its outcome.

use std::time::Duration;

use lock_core::{Error, backend::Effect};

#[derive(Debug)]
pub(crate) enum Vote {
    Granted,
    /// The server votes for another claim, or reserves its vote for another.
    Busy {
        free_in: Duration,
        owner: String,
        /// Whether the other claim only has a reservation, and no vote yet.
        is_next: bool,
        ticket: Option<u64>,
    },
    /// The server would vote for the claim if the token were larger than this.
    Stale(u64),
    /// The server has lost its data and can't vote.
    DataLost,
    /// The server can't vote, because the key's slot is not open there.
    NotOpen,
    Failed(Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// A majority has voted for the claim.
    Held,
    /// A majority may vote for the claim if the token is larger.
    StaleToken,
    /// No majority will vote for the claim, since other claims have votes.
    Busy,
    /// A majority has failed, was skipped or has lost its data.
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
    /// The largest token counter among the servers that rejected the token as stale.
    pub(crate) max_token: u64,
    pub(crate) data_lost: usize,
    not_open: usize,
    failures: Vec<Error>,
    /// The servers that weren't contacted, by index. They count as failed unless they are retried.
    skipped: Vec<(usize, Error)>,
    /// Whether a duplicate request may still reach a server that has already responded.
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
                self.max_token = self.max_token.max(token);
            }
            Vote::DataLost => self.data_lost += 1,
            Vote::NotOpen => self.not_open += 1,
            Vote::Failed(error) => self.failures.push(error),
        }
    }

    /// Records that no request was sent to the server at `index`.
    pub(crate) fn skip(&mut self, index: usize, reason: Error) {
        self.skipped.push((index, reason));
    }

    /// Returns the indices of the skipped servers, and counts them as pending from now on.
    pub(crate) fn take_skipped(&mut self) -> impl Iterator<Item = usize> {
        self.skipped.drain(..).map(|(index, _)| index)
    }

    /// Returns the errors of the skipped servers, followed by the other failures in the order of their arrival.
    pub(crate) fn into_failures(self) -> Vec<Error> {
        self.skipped.into_iter().map(|(_, reason)| reason).chain(self.failures).collect()
    }

    pub(crate) fn unable_to_vote(&self) -> usize {
        self.data_lost + self.not_open + self.skipped.len() + self.failures.len()
    }

    fn majority(&self) -> usize {
        lock_redis_common::voting::majority(self.servers)
    }

    fn votes(&self) -> usize {
        self.granted + self.busy.len() + self.stale
    }

    fn pending(&self) -> usize {
        self.servers - self.votes() - self.unable_to_vote()
    }

    /// Returns whether a majority has voted, for or against, so that the round can finish without the other servers.
    pub(crate) fn has_quorum(&self) -> bool {
        self.votes() >= self.majority()
    }

    /// Returns the decision, if the remaining responses can't change it.
    pub(crate) fn decided(&self) -> Option<Decision> {
        self.decide(self.pending())
    }

    /// Returns the decision, assuming that the remaining servers never respond. If there are any, this requires a
    /// quorum.
    pub(crate) fn decide_without_pending(&self) -> Decision {
        self.decide(0).unwrap_or(Decision::Busy)
    }

    fn decide(&self, pending: usize) -> Option<Decision> {
        let majority = self.majority();
        if self.granted >= majority {
            return Some(Decision::Held);
        }
        // The number of servers is odd, so the others are a minority exactly if a majority can't vote.
        if self.unable_to_vote() >= majority {
            return Some(if self.not_open > 0 { Decision::NotOpen } else { Decision::Unavailable });
        }
        if self.granted + pending >= majority {
            return None;
        }
        if self.stale > 0 && self.granted + self.stale + pending >= majority {
            return Some(Decision::StaleToken);
        }
        // Without a quorum, both `Busy` and `Unavailable` are still possible. If the votes are split, the remaining
        // responses decide which claim backs off.
        let certain = self.has_quorum() && (pending == 0 || self.has_majority_for_another());
        certain.then_some(Decision::Busy)
    }

    fn has_majority_for_another(&self) -> bool {
        let held_by = |owner: &String| self.busy.iter().filter(|(_, other)| other == owner).count();
        self.busy.iter().any(|(_, owner)| held_by(owner) >= self.majority())
    }

    /// Returns whether this claim keeps its votes and retries after a split vote, while the others back off.
    ///
    /// The smallest owner ID wins. Every claim that sees one of its votes agrees on that, so one claim gets the lock.
    /// Without this rule, 10 of 40 races between 100 clients had no winner. All claims back off if the key is reserved
    /// for a waiter.
    pub(crate) fn wins_tie_break(&self, owner: &str) -> bool {
        self.granted > 0
            && !self.is_reserved
            && !self.has_majority_for_another()
            && self.busy.iter().all(|(_, other)| owner < other.as_str())
    }

    /// Returns the claim's ticket, which is the median of the tickets that the servers returned. Returns `None` unless
    /// the claim will be queued on a majority once it has yielded its votes.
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
        // A server that rejected the token as stale may still have queued the claim.
        let may_be_queued = self.stale > 0 || !self.tickets.is_empty();
        if may_be_queued || self.may_be_delayed || self.may_have_votes() {
            Effect::Possible
        } else {
            Effect::None
        }
    }

    pub(crate) fn may_have_votes(&self) -> bool {
        self.granted + self.pending() > 0
            || self.failures.iter().any(|failure| failure.effect() == Effect::Possible)
    }

    /// Returns the time until enough votes expire, if one other claim has a majority. Otherwise the key may have no
    /// holder, and is free as soon as the losing claims have released their votes.
    pub(crate) fn free_in(&self) -> Option<Duration> {
        if !self.has_majority_for_another() {
            return None;
        }
        let mut expiries: Vec<_> = self.busy.iter().map(|(free_in, _)| *free_in).collect();
        expiries.sort_unstable();
        let needed = self.majority() - self.granted;
        expiries.get(needed - 1).copied()
    }

    /// Returns whether every server has rejected and queued the claim. A server that voted for it doesn't count: after
    /// the yield, it immediately reserves the key for the claim, and so never notifies it of a release.
    pub(crate) fn is_queued_everywhere(&self) -> bool {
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
                '0' => Vote::DataLost,
                '/' => Vote::NotOpen,
                'x' => Vote::Failed(Error::new(ErrorKind::Unavailable, "dead").without_effect()),
                owner => {
                    // An uppercase owner means that the server has queued the claim.
                    let ticket = owner.is_ascii_uppercase().then_some(u64::from(owner));
                    let (free_in, owner) = (Duration::from_millis(9), owner.to_string());
                    Vote::Busy { free_in, owner, is_next: ticket.is_some(), ticket }
                }
            });
        }
        tally
    }

    #[test]
    fn decides_as_soon_as_the_outcome_is_certain() {
        use Decision::{Busy, Held, NotOpen, StaleToken, Unavailable};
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
            ("sss", Some(StaleToken)),
            ("ssa", Some(StaleToken)),
            ("ssaa", Some(StaleToken)),
            ("saaa", Some(Busy)),
            ("ssxx", Some(StaleToken)),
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
    fn skipped_servers_count_as_failed_until_they_are_retried() {
        let mut tally = tally("ggxx");
        tally.skip(4, Error::new(ErrorKind::Unavailable, "skipped").without_effect());
        assert_eq!(tally.decided(), Some(Decision::Unavailable));
        assert_eq!(tally.take_skipped().collect::<Vec<_>>(), [4]);
        assert_eq!(tally.decided(), None);
        assert_eq!(tally.into_failures().len(), 2);
    }

    #[test]
    fn quorum_can_decide_without_slow_servers() {
        assert!(!tally("gg").has_quorum());
        assert_eq!(tally("ggaa").decide_without_pending(), Decision::Busy);
        assert_eq!(tally("ggsa").decide_without_pending(), Decision::StaleToken);
    }

    #[test]
    fn ticket_is_the_median_of_the_returned_tickets() {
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
            ["AAAAA", "gAAAA", "sAAAA"].map(|votes| tally(votes).is_queued_everywhere()),
            [true, false, false]
        );
        assert_eq!(tally("xxaAx").effect(), Effect::Possible, "the claim is queued");
    }

    #[test]
    fn expiry_is_only_known_if_another_claim_has_a_majority() {
        assert_eq!(tally("aaa").free_in(), Some(Duration::from_millis(9)));
        assert_eq!(tally("gaabb").free_in(), None, "votes are split");
    }

    #[test]
    fn smallest_owner_id_wins_a_split_vote() {
        assert!(tally("ggbbc").wins_tie_break("a"));
        assert!(!tally("aabbc").wins_tie_break("a"), "other claims can't see a claim without votes");
        assert!(!tally("ggaac").wins_tie_break("b"));
        assert!(!tally("gbbb").wins_tie_break("a"), "another claim holds the key");
        assert!(tally("gbbxx").wins_tie_break("a"), "the other claim has no known majority");
    }

    #[test]
    fn cleanup_is_only_needed_if_state_may_remain() {
        assert_eq!(tally("aaaxx").effect(), Effect::None);
        assert_eq!(tally("aaax").effect(), Effect::Possible, "one server has not responded");
        assert_eq!(tally("gaaxx").effect(), Effect::Possible);
        assert_eq!(
            tally("sssxx").effect(),
            Effect::Possible,
            "the claim may be queued where its token was stale"
        );
    }
}
