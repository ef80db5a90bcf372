//! Undos that some servers have confirmed and others have not. The servers that have confirmed are not asked again: by
//! then, the hold may have come back to them from another cluster, under the same owner id.

use std::collections::HashMap;

use lock_core::backend::{BootInstant, Claim, OwnerId};
use parking_lot::Mutex;

/// For each claim, the servers that know nothing of the claim any more, as long as its undo is repeated for the other
/// servers.
#[derive(Default)]
pub(crate) struct CleanupAcks(Mutex<ConfirmedUndos>);

#[derive(Default)]
struct ConfirmedUndos {
    /// A hold that comes back has its owner id, and another beginning.
    by_claim: HashMap<(OwnerId, BootInstant), Confirmed>,
    /// When undos that were given up were last removed.
    cleaned: Option<BootInstant>,
}

struct Confirmed {
    since: BootInstant,
    by: Vec<usize>,
}

impl CleanupAcks {
    pub(crate) fn get(&self, claim: &Claim) -> Vec<usize> {
        self.0.lock().by_claim.get(&id(claim)).map_or_else(Vec::new, |confirmed| confirmed.by.clone())
    }

    /// Notes that these servers have confirmed the undo too, if the undo `goes_on`.
    pub(crate) fn confirm(&self, claim: &Claim, by: &[usize], goes_on: bool) {
        let now = BootInstant::now();
        let ConfirmedUndos { by_claim, cleaned } = &mut *self.0.lock();
        if goes_on {
            let new = || Confirmed { since: now, by: Vec::new() };
            by_claim.entry(id(claim)).or_insert_with(new).by.extend_from_slice(by);
        } else {
            by_claim.remove(&id(claim));
        }
        // Nobody tells this table when an undo is given up, which happens after one TTL: nothing can be left then.
        if now.since(*cleaned.get_or_insert(now)) > claim.ttl() {
            by_claim.retain(|_, confirmed| now.since(confirmed.since) < 2 * claim.ttl());
            *cleaned = Some(now);
        }
    }
}

fn id(claim: &Claim) -> (OwnerId, BootInstant) {
    (claim.owner(), claim.begun())
}
