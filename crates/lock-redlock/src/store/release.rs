//! Counts what servers answer to a release.

use std::sync::atomic::{AtomicUsize, Ordering};

use lock_redis::Response;

use crate::protocol::scripts::FREED;

/// The flag that is added to the answer of a server whose vote was still being asked for when the hold ended.
pub(crate) const NEVER_VOTED: u8 = 4;

/// How many servers freed the key, had lost the vote, or never voted for the hold.
#[derive(Default)]
pub(crate) struct ReleaseCount {
    freed: AtomicUsize,
    lost: AtomicUsize,
    never: AtomicUsize,
}

impl ReleaseCount {
    /// Counts an answer. Returns whether the server freed the key, or `None` if the answer says nothing of the hold.
    pub(crate) fn hear(&self, answer: &Response<u8>) -> Option<bool> {
        let (count, said) = match answer.value {
            value if value & FREED != 0 => (&self.freed, Some(true)),
            value if value & NEVER_VOTED != 0 => (&self.never, None),
            // The request was sent twice. Nobody knows whether the first request freed the key, or the vote was lost.
            _ if answer.repeated => return None,
            _ => (&self.lost, Some(false)),
        };
        count.fetch_add(1, Ordering::Relaxed);
        said
    }

    /// Returns whether the key was held until the release, if no majority says so because too few servers had voted.
    /// This is certain if nothing of the hold is left at a majority, and the servers that had voted for the hold agree.
    pub(crate) fn of_voters(&self, majority: usize) -> Option<bool> {
        let [freed, lost, never] =
            [&self.freed, &self.lost, &self.never].map(|count| count.load(Ordering::Relaxed));
        let is_freed = lost == 0;
        let agree = if is_freed { freed } else { lost };
        (agree > 0 && agree + never >= majority).then_some(is_freed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_never_voted_say_nothing_of_a_hold() {
        for (values, of_three) in [
            // The third is silent.
            (vec![FREED, NEVER_VOTED], Some(true)),
            (vec![0, NEVER_VOTED], Some(false)),
            (vec![FREED, 0, NEVER_VOTED], Some(false)),
            (vec![FREED, 0], None),
            (vec![NEVER_VOTED, NEVER_VOTED], None),
            (vec![FREED], None),
        ] {
            let said = ReleaseCount::default();
            for value in &values {
                said.hear(&Response { value: *value, repeated: false });
            }
            assert_eq!(said.of_voters(2), of_three, "{values:?}");
        }
    }
}
