//! Tracks which servers have no vote for a held lock.
//!
//! A server that was down for longer than the TTL has lost its vote, and one that was unresponsive during the acquire
//! never voted. The lock could then be lost as soon as another server fails, so renewals request the missing votes.

use std::time::Duration;

use lock_core::{
    __private::ExpiringMap,
    backend::{BootInstant, Claim, OwnerId},
};
use lock_redis_common::Response;

use crate::protocol::scripts::Reply;

/// The votes that recent renewals found to be missing, by owner ID and server index.
pub(crate) struct MissingVotes {
    votes: ExpiringMap<(OwnerId, usize), ()>,
    /// Entries must last until the next renewal. A release doesn't remove them, so the map does as it grows.
    retention: Duration,
}

impl MissingVotes {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { votes: ExpiringMap::default(), retention: 2 * ttl }
    }

    /// Records the `owners` whose leases `server` didn't renew.
    pub(crate) fn record(&self, owners: &[OwnerId], server: usize, reply: &Reply<Vec<bool>>) {
        let Ok(Response { value, .. }) = reply else { return };
        for (owner, _) in owners.iter().zip(value).filter(|(_, renewed)| !**renewed) {
            self.votes.insert((*owner, server), (), BootInstant::now().after(self.retention));
        }
    }

    /// Returns the servers that have reported a missing vote for this claim since the last call.
    pub(crate) fn take(&self, claim: &Claim, server_count: usize) -> Vec<usize> {
        (0..server_count).filter(|server| self.votes.remove(&(claim.owner(), *server)).is_some()).collect()
    }
}
