//! The votes that holds lack.
//!
//! A server that was down for longer than a lease has no vote for a hold any more, and a server that was silent at the
//! acquire never had one. The hold would be lost as soon as another server fails. So a renewal that knows of a server
//! without a vote for the hold asks that server for the vote.

use std::{collections::HashSet, mem};

use lock_core::backend::{BootInstant, Claim, OwnerId};
use lock_redis::Response;
use parking_lot::Mutex;

use crate::protocol::scripts::Reply;

/// Which servers have no vote for which holds, as they answered renewals in the last one or two TTLs.
#[derive(Default)]
pub(crate) struct MissingVotes(Mutex<LackingVotes>);

#[derive(Default)]
struct LackingVotes {
    now: HashSet<(OwnerId, usize)>,
    before: HashSet<(OwnerId, usize)>,
    /// Since when votes are added to `now`.
    since: Option<BootInstant>,
}

impl MissingVotes {
    pub(crate) fn record(&self, owners: &[OwnerId], server: usize, reply: &Reply<Vec<bool>>) {
        let Ok(Response { value, .. }) = reply else { return };
        if !value.contains(&false) {
            return;
        }
        let lacks = owners.iter().zip(value).filter(|(_, renewed)| !**renewed);
        self.0.lock().now.extend(lacks.map(|(owner, _)| (*owner, server)));
    }

    /// Returns which of the `servers` have no vote for a hold, as far as they have told since the last call.
    pub(crate) fn take(&self, claim: &Claim, servers: usize) -> Vec<usize> {
        let LackingVotes { now, before, since } = &mut *self.0.lock();
        if now.is_empty() && before.is_empty() {
            return Vec::new();
        }
        // A hold that has ended leaves its votes here.
        let current = BootInstant::now();
        if current.since(*since.get_or_insert(current)) > claim.ttl() {
            (*before, *since) = (mem::take(now), Some(current));
        }
        let mut lacks = |server: &usize| {
            let vote = (claim.owner(), *server);
            now.remove(&vote) | before.remove(&vote)
        };
        (0..servers).filter(|server| lacks(server)).collect()
    }
}
