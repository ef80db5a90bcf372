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
    /// The same, without those that may have been replaced.
    pub(super) live: usize,
    /// The number of replicas that have acknowledged the write.
    pub(super) acks: usize,
    /// The number of connections that are ignored, because they have announced no port.
    pub(super) tools: usize,
    /// How many of those have acknowledged the write. They confirm nothing, but `WAIT` counts them.
    pub(super) tool_acks: usize,
    /// The ages of the connections when `acks` was counted, or `None` if they weren't listed.
    pub(super) ages: Option<Result<Vec<Age>>>,
}

/// How long a replica has been connected.
#[derive(Clone, Copy)]
pub(super) struct Age {
    /// The time since a client first saw the connection. Only this can allow a grant.
    pub(super) seen: Duration,
    /// The same according to the server, if that is longer. It is usually right, but can be too long.
    pub(super) reported: Duration,
}

impl Quorum {
    /// Returns how many replicas form a majority together with the primary.
    pub(super) fn required(&self) -> usize {
        self.live.max(self.mode.replicas.into()).div_ceil(2)
    }

    pub(super) fn has_majority(&self) -> bool {
        self.acks >= self.required()
    }

    fn ages(&self) -> &[Age] {
        self.ages.as_ref().and_then(|ages| ages.as_deref().ok()).unwrap_or_default()
    }

    /// Returns the ages of the replicas that had not been connected for `max_ttl` when a request was sent, which was
    /// `elapsed` ago.
    fn young(&self, elapsed: Duration, measure: fn(&Age) -> Duration) -> impl Iterator<Item = Duration> {
        self.ages().iter().map(measure).filter(move |age| *age < self.mode.max_ttl + elapsed)
    }

    pub(super) fn has_old_majority(&self, elapsed: Duration) -> bool {
        self.ages().len() - self.young(elapsed, |age| age.seen).count() >= self.required()
    }

    /// Returns how many acknowledgments to wait for. Redis doesn't report which connection has sent one, so a grant
    /// has to assume that the young replicas were first.
    pub(super) fn acks_to_await(&self, elapsed: Duration) -> usize {
        let young = [self.young(elapsed, |age| age.seen), self.young(elapsed, |age| age.reported)];
        let young =
            young.map(Iterator::count).into_iter().find(|young| self.ages().len() - young >= self.required());
        (self.required() + young.unwrap_or(0)).min(self.online).max(self.required()) + self.tool_acks
    }

    /// Returns the age of the replica that a grant has to wait for, if there is one.
    fn too_young(&self, elapsed: Duration, measure: fn(&Age) -> Duration) -> Option<Duration> {
        let mut young: Vec<_> = self.young(elapsed, measure).collect();
        young.sort_unstable();
        // Of the replicas that confirmed, `required` are at least as old as this one, even if they are the youngest.
        young.get(self.acks - self.required()).copied()
    }

    /// Checks that the response to a request counts. The request was sent `elapsed` ago, and ran before the write.
    pub(super) fn check(&self, confirmation: Confirmation, elapsed: Duration) -> Result<()> {
        let Self { mode, online, acks, ages, .. } = self;
        let required = self.required();
        if !self.has_majority() {
            let mut message = format!(
                "too few replicas confirmed the request: {required} required, {online} online, {acks} confirmed; \
                 unless a failover is in progress, check INFO replication on the primary"
            );
            if self.tools > 0 {
                message.push_str(
                    ", where a replica with port 0 only counts if you set its replica-announce-port",
                );
            }
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        if confirmation == Confirmation::Majority {
            return Ok(());
        }
        if let Some(Err(error)) = ages {
            return Err(error.clone());
        }
        if self.ages().len() < *acks {
            let message = "failover mode requires CLIENT LIST, which omits replicas; connect without a proxy";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let Some(age) = self.too_young(elapsed, |age| age.seen) else { return Ok(()) };
        let seconds = mode.max_ttl.saturating_sub(age).as_secs() + 1;
        let remaining = Duration::from_secs(seconds);
        Err(if self.too_young(elapsed, |age| age.reported).is_some() {
            let message = format!(
                "new locks are paused for about {seconds}s, until the replicas have been connected for max_ttl; this \
                 is normal after a failover or after they reconnect, so try again later"
            );
            Error::pause(message, remaining)
        } else {
            let message = format!(
                "new locks are paused for about {seconds}s, until clients have seen the replicas for max_ttl; this is \
                 normal for the first client after a failover or an upgrade"
            );
            Error::warm_up(message, remaining)
        })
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
                let age =
                    |index| Age { seen: seconds(if index < old { 12 } else { 11 }), reported: seconds(99) };
                let ages = Some(Ok((0..online).map(age).collect()));
                let quorum = Quorum { mode, online, live: online, acks, tools: 1, tool_acks: 1, ages };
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
