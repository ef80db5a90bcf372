//! Counts what servers answer to a release.

use std::sync::atomic::{AtomicUsize, Ordering};

use lock_redis::Response;

use crate::protocol::scripts::FREED;

/// A flag that the client adds to the response of a server that had not voted yet when the release started.
pub(crate) const NEVER_VOTED: u8 = 4;

/// Counts the servers that freed the key, had lost their vote for the lock, or never voted for it.
#[derive(Default)]
pub(crate) struct ReleaseTally {
    freed: AtomicUsize,
    lost: AtomicUsize,
    never_voted: AtomicUsize,
}

impl ReleaseTally {
    /// Counts a response. Returns whether the server freed the key, or `None` if the response is inconclusive.
    pub(crate) fn count(&self, response: &Response<u8>) -> Option<bool> {
        let (count, was_freed) = match response.value {
            value if value & FREED != 0 => (&self.freed, Some(true)),
            value if value & NEVER_VOTED != 0 => (&self.never_voted, None),
            // The request was sent twice, so either the first attempt freed the key or the vote had been lost.
            _ if response.repeated => return None,
            _ => (&self.lost, Some(false)),
        };
        count.fetch_add(1, Ordering::Relaxed);
        was_freed
    }

    /// Returns whether the lock was held until the release, when too few servers had voted for a majority to confirm it.
    /// The outcome is certain if the lock is gone from a majority, and those of them that had voted for it agree.
    pub(crate) fn outcome_among_voters(&self, majority: usize) -> Option<bool> {
        let [freed, lost, never_voted] =
            [&self.freed, &self.lost, &self.never_voted].map(|count| count.load(Ordering::Relaxed));
        let is_freed = lost == 0;
        let in_agreement = if is_freed { freed } else { lost };
        (in_agreement > 0 && in_agreement + never_voted >= majority).then_some(is_freed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_never_voted_do_not_contradict_a_release() {
        for (values, expected) in [
            // There are three servers. Where a value is missing, that server is unresponsive.
            (vec![FREED, NEVER_VOTED], Some(true)),
            (vec![0, NEVER_VOTED], Some(false)),
            (vec![FREED, 0, NEVER_VOTED], Some(false)),
            (vec![FREED, 0], None),
            (vec![NEVER_VOTED, NEVER_VOTED], None),
            (vec![FREED], None),
        ] {
            let tally = ReleaseTally::default();
            for value in &values {
                tally.count(&Response { value: *value, repeated: false });
            }
            assert_eq!(tally.outcome_among_voters(2), expected, "{values:?}");
        }
    }
}
