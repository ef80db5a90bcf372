//! Tracks which servers have acknowledged a cleanup that is still being retried on others.
//!
//! A retry must skip those servers, because the lock may since have migrated back to them from another cluster, with
//! the same owner ID.

use lock_core::{
    __private::ExpiringMap,
    backend::{BootInstant, Claim, OwnerId},
};

/// The indices of the servers that have acknowledged each unfinished cleanup.
#[derive(Default)]
pub(crate) struct CleanupAcks(ExpiringMap<(OwnerId, BootInstant), Vec<usize>>);

impl CleanupAcks {
    pub(crate) fn get(&self, claim: &Claim) -> Vec<usize> {
        self.0.get(&id(claim)).unwrap_or_default()
    }

    /// Records that `servers` have acknowledged the claim's cleanup too.
    pub(crate) fn add(&self, claim: &Claim, servers: &[usize]) {
        let mut acked = self.get(claim);
        acked.extend_from_slice(servers);
        // The caller abandons a cleanup after one TTL, when all votes have expired, and doesn't remove this entry.
        self.0.insert(id(claim), acked, BootInstant::now().after(2 * claim.ttl()));
    }

    /// Removes the entry of a cleanup that has finished.
    pub(crate) fn remove(&self, claim: &Claim) {
        self.0.remove(&id(claim));
    }
}

/// Identifies a claim. A lock that migrates back has the same owner ID, but a different start time.
fn id(claim: &Claim) -> (OwnerId, BootInstant) {
    (claim.owner(), claim.begun())
}
