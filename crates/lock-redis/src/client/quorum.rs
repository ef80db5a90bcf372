//! The rules of failover mode, which decide whether a response counts. See `docs/internals/backends.md` for the proof.

use std::time::Duration;

use lock_core::{Error, ErrorKind, Result};

use crate::config::failover::FailoverMode;

/// What the replicas must confirm before a response counts in failover mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// A majority of the servers still follows this primary, and has its writes.
    Majority,
    /// That majority has also followed it for `max_ttl`. This only applies if the script returns a string, its token.
    Grant,
}

/// The state of the replicas after a write.
pub(super) struct Quorum {
    pub(super) mode: FailoverMode,
    /// The number of replicas that are online.
    pub(super) online: usize,
    /// The number of replicas that have acknowledged the write.
    pub(super) acks: usize,
    /// How long each replica had been connected when `acks` was counted, longest first.
    pub(super) ages: Result<Vec<Duration>>,
}

impl Quorum {
    /// Returns how many replicas form a majority together with the primary.
    fn required(&self) -> usize {
        self.online.max(self.mode.replicas.into()).div_ceil(2)
    }

    pub(super) fn has_majority(&self) -> bool {
        self.acks >= self.required()
    }

    /// Returns the ages of the replicas that had been connected for `max_ttl` when a request was sent, which was
    /// `elapsed` ago, and the ages of the others.
    fn old_and_young(&self, elapsed: Duration) -> (&[Duration], &[Duration]) {
        let ages = self.ages.as_deref().unwrap_or_default();
        ages.split_at(ages.partition_point(|age| *age >= self.mode.max_ttl + elapsed))
    }

    pub(super) fn has_old_majority(&self, elapsed: Duration) -> bool {
        self.old_and_young(elapsed).0.len() >= self.required()
    }

    /// Returns how many acknowledgments to wait for. Redis doesn't report which connection has sent one, so a grant
    /// has to assume that the young replicas were first.
    pub(super) fn acks_to_await(&self, elapsed: Duration) -> usize {
        let young = if self.has_old_majority(elapsed) { self.old_and_young(elapsed).1.len() } else { 0 };
        (self.required() + young).min(self.online).max(self.required())
    }

    /// Checks that the response to a request counts. The request was sent `elapsed` ago, and ran before the write.
    pub(super) fn check(&self, confirmation: Confirmation, elapsed: Duration) -> Result<()> {
        let Self { mode, online, acks, ages } = self;
        let required = self.required();
        if !self.has_majority() {
            let message = format!(
                "too few replicas confirmed the request: {required} required, {online} online, {acks} confirmed; \
                 unless a failover is in progress, check INFO replication on the primary"
            );
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        if confirmation == Confirmation::Majority {
            return Ok(());
        }
        if ages.as_ref().map_err(Error::clone)?.len() < *acks {
            let message = "failover mode requires CLIENT LIST, which omits replicas; connect without a proxy";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        // Of the replicas that confirmed, `required` are at least as old as this one, even if they are the youngest.
        let (_, young) = self.old_and_young(elapsed);
        let Some(age) = young.iter().rev().nth(acks - required) else { return Ok(()) };
        let seconds = mode.max_ttl.saturating_sub(*age).as_secs() + 1;
        let message = format!(
            "new locks are paused for about {seconds}s, until the replicas have been connected for max_ttl; this is \
             normal after a failover or after they reconnect, so try again later"
        );
        Err(Error::pause(message, Duration::from_secs(seconds)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the rules with every set of replicas that could have sent the acknowledgments.
    #[test]
    fn grant_counts_only_if_a_majority_of_old_replicas_must_have_confirmed() {
        let seconds = Duration::from_secs;
        for (replicas, online) in (1..=5).flat_map(|replicas| (0..=5).map(move |online| (replicas, online))) {
            let mode = FailoverMode { replicas, max_ttl: seconds(10) };
            let is_majority = |count: u32| 2 * (count as usize + 1) > usize::from(replicas).max(online) + 1;
            for (old, acks) in (0..=online).flat_map(|old: usize| (0..=online).map(move |acks| (old, acks))) {
                let ages = (0..online).map(|index| seconds(if index < old { 12 } else { 11 }));
                let quorum = Quorum { mode, online, acks, ages: Ok(ages.collect()) };
                let mut senders = (0..1_u32 << online).filter(|set| set.count_ones() as usize == acks);
                let is_safe = senders.all(|set| is_majority((set % (1 << old)).count_ones()));
                let counts = |confirmation| quorum.check(confirmation, seconds(2)).is_ok();
                assert_eq!(
                    [Confirmation::Majority, Confirmation::Grant].map(counts),
                    [is_majority(acks as u32), is_safe],
                    "{replicas} replicas, {online} online, {old} old, {acks} confirmed"
                );
            }
        }
    }
}
