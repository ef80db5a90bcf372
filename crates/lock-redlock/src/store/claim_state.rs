//! The state that Redlock keeps for a claim between requests, packed into the atomic [`Claim::store_state`].
//!
//! This uses the whole atomic, so Redlock must not call the helpers that store their own flags in it, such as
//! `Claim::mark_ending`.

use std::sync::atomic::Ordering;

use lock_core::backend::Claim;

const QUEUED: u64 = 1;
const NOTIFIABLE: u64 = 1 << 1;
const HELD: u64 = 1 << 2;
/// Takes precedence over the other flags, so that setting it is all it takes to enter [`ClaimState::Ending`].
const ENDING: u64 = 1 << 3;

/// The token or ticket is stored above the flags. Both are times in microseconds, which fit in 53 bits.
const FLAG_BITS: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClaimState {
    /// The claim is requesting votes. The token is 0 in the initial state, which a waiter keeps until it is queued or
    /// granted, and an adopted lock keeps until it is released.
    Proposed { token: u64 },
    /// The claim is waiting in the servers' queues.
    Queued(QueuePosition),
    /// A majority has voted for the claim.
    Held { token: u64 },
    /// A release or cleanup has started. `last` is the token or ticket of the previous state.
    Ending { last: u64 },
}

impl ClaimState {
    fn encode(self) -> u64 {
        let (number, flags) = match self {
            Self::Proposed { token } => (token, 0),
            Self::Queued(QueuePosition { ticket, is_notifiable: false }) => (ticket, QUEUED),
            Self::Queued(QueuePosition { ticket, is_notifiable: true }) => (ticket, QUEUED | NOTIFIABLE),
            Self::Held { token } => (token, HELD),
            Self::Ending { last } => (last, ENDING),
        };
        number << FLAG_BITS | flags
    }

    fn decode(bits: u64) -> Self {
        let number = bits >> FLAG_BITS;
        if bits & ENDING != 0 {
            Self::Ending { last: number }
        } else if bits & HELD != 0 {
            Self::Held { token: number }
        } else if bits & QUEUED != 0 {
            Self::Queued(QueuePosition { ticket: number, is_notifiable: bits & NOTIFIABLE != 0 })
        } else {
            Self::Proposed { token: number }
        }
    }

    fn load(claim: &Claim) -> Self {
        Self::decode(claim.store_state().load(Ordering::Relaxed))
    }

    fn store(self, claim: &Claim) {
        claim.store_state().store(self.encode(), Ordering::Relaxed);
    }
}

/// A waiter's position in the queues, which it keeps from one acquire to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueuePosition {
    pub(crate) ticket: u64,
    /// Whether the waiter is queued with its channel, so that servers can notify it. Otherwise it has to poll.
    pub(crate) is_notifiable: bool,
}

impl QueuePosition {
    /// Returns the position of a claim, or `None` if it isn't queued.
    pub(crate) fn of(claim: &Claim) -> Option<Self> {
        match ClaimState::load(claim) {
            ClaimState::Queued(position) => Some(position),
            _ => None,
        }
    }

    /// Records this position, and returns the claim's ticket. A claim that is already queued keeps its ticket.
    pub(crate) fn record(self, claim: &Claim) -> u64 {
        let ticket = Self::of(claim).map_or(self.ticket, |position| position.ticket);
        ClaimState::Queued(Self { ticket, ..self }).store(claim);
        ticket
    }
}

/// Records the token that a claim proposes. This does nothing for a waiter, whose queue position must be preserved.
pub(crate) fn record_proposal(claim: &Claim, token: u64) {
    if !claim.waits() {
        ClaimState::Proposed { token }.store(claim);
    }
}

pub(crate) fn record_grant(claim: &Claim, token: u64) {
    ClaimState::Held { token }.store(claim);
}

/// Records that a release or cleanup has started, and preserves the claim's last token.
pub(crate) fn mark_ending(claim: &Claim) {
    claim.store_state().fetch_or(ENDING, Ordering::Relaxed);
}

/// Returns whether a release or cleanup of the claim has already started.
pub(crate) fn is_ending(claim: &Claim) -> bool {
    matches!(ClaimState::load(claim), ClaimState::Ending { .. })
}

/// Returns the newest token that a claim has proposed, or `None` for a waiter, whose proposals aren't recorded.
pub(crate) fn last_proposed_token(claim: &Claim) -> Option<u64> {
    if claim.waits() {
        return None;
    }
    match ClaimState::load(claim) {
        ClaimState::Proposed { token } | ClaimState::Held { token } | ClaimState::Ending { last: token } => {
            Some(token)
        }
        ClaimState::Queued(_) => None,
    }
}

/// Returns the token of a held lock, or `None` if the lock is being released or was adopted from another cluster.
pub(crate) fn granted_token(claim: &Claim) -> Option<u64> {
    match ClaimState::load(claim) {
        ClaimState::Held { token } => Some(token),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_round_trip_and_keep_their_number_when_ending() {
        assert_eq!(ClaimState::decode(0), ClaimState::Proposed { token: 0 });
        for number in [0, 1, (1 << 53) - 1] {
            for state in [
                ClaimState::Proposed { token: number },
                ClaimState::Queued(QueuePosition { ticket: number, is_notifiable: false }),
                ClaimState::Queued(QueuePosition { ticket: number, is_notifiable: true }),
                ClaimState::Held { token: number },
                ClaimState::Ending { last: number },
            ] {
                assert_eq!(ClaimState::decode(state.encode()), state);
                assert_eq!(ClaimState::decode(state.encode() | ENDING), ClaimState::Ending { last: number });
            }
        }
    }
}
