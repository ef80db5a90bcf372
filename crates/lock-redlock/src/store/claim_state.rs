//! The places of waiters in the queues of the servers; `queue.lua` explains the queues. And what the
//! [note](Claim::note) on a claim says: first the place of the waiter, or the token that a try proposes; then the token
//! of the hold.

use std::sync::atomic::Ordering;

use lock_core::backend::Claim;

/// The place of a waiting claim, which the note on the claim keeps from one acquire to the next.
#[derive(Clone, Copy)]
pub(crate) struct QueuePosition {
    pub(crate) ticket: u64,
    /// Whether the claim is told of its turn. Otherwise the waiter has to look.
    pub(crate) is_notifiable: bool,
}

/// Set in the note on a claim that has a place. The ticket stands above both flags.
const HAS_PLACE: u64 = 1;
const IS_TOLD: u64 = 2;

/// The note on a claim that holds its key is this flag alone, with the token above.
const HOLDS: u64 = 2;

/// Set, above the token, in the note on a claim that is ending.
const IS_ENDING: u64 = 1 << 63;

pub(crate) fn record_grant(claim: &Claim, token: u64) {
    claim.store_state().store(token << 2 | HOLDS, Ordering::Relaxed);
}

/// Notes the token that a claim proposes, unless the note has the place of a waiter.
pub(crate) fn record_proposal(claim: &Claim, token: u64) {
    if !claim.waits() {
        claim.store_state().store(token << 2, Ordering::Relaxed);
    }
}

/// Notes that a claim is ending. Its last token stays.
pub(crate) fn mark_ending(claim: &Claim) {
    claim.store_state().fetch_and(!(HAS_PLACE | HOLDS), Ordering::Relaxed);
    claim.store_state().fetch_or(IS_ENDING, Ordering::Relaxed);
}

/// Returns whether a release or an undo of the claim has begun before.
pub(crate) fn is_ending(claim: &Claim) -> bool {
    claim.store_state().load(Ordering::Relaxed) & IS_ENDING != 0
}

/// Returns the newest token that a claim has proposed. `None` for a waiter.
pub(crate) fn last_proposed_token(claim: &Claim) -> Option<u64> {
    (!claim.waits()).then(|| (claim.store_state().load(Ordering::Relaxed) & !IS_ENDING) >> 2)
}

/// Returns the token of a hold. `None` if the hold is ending, and for a hold that was taken over from another cluster.
pub(crate) fn granted_token(claim: &Claim) -> Option<u64> {
    let note = claim.store_state().load(Ordering::Relaxed);
    (note & (HAS_PLACE | HOLDS) == HOLDS).then_some(note >> 2)
}

impl QueuePosition {
    /// Returns the place of a claim, or `None` if the claim never had a place.
    pub(crate) fn of(claim: &Claim) -> Option<Self> {
        let note = claim.store_state().load(Ordering::Relaxed);
        (note & HAS_PLACE != 0).then_some(Self { ticket: note >> 2, is_notifiable: note & IS_TOLD != 0 })
    }

    /// Gives a claim this place. A claim that already has one keeps its ticket. Returns the ticket of the claim.
    pub(crate) fn keep(self, claim: &Claim) -> u64 {
        let ticket = Self::of(claim).map_or(self.ticket, |position| position.ticket);
        let is_notifiable = if self.is_notifiable { IS_TOLD } else { 0 };
        claim.store_state().store(ticket << 2 | is_notifiable | HAS_PLACE, Ordering::Relaxed);
        ticket
    }
}
