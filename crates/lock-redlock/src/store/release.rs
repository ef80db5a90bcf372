//! Releases held locks, and cleans up failed or cancelled acquires.
//!
//! Both first stop collecting votes. They then send a request to each server that may have received the claim, in such
//! a way that no delayed request can undo it; see [`Voter::clean_up`].

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use futures_util::{FutureExt, StreamExt, TryFutureExt, stream::FuturesUnordered};
use lock_core::{
    Result,
    backend::{Claim, Effect, Released},
};
use lock_redis_common::{HandOn, Names, Response};

use crate::{
    client::{Servers, fan_out::indexed, voter::Voter},
    protocol::{
        args::ReleaseArgs,
        names::lock_and_queue,
        scripts::{FREED, RESERVE_NEXT, Request},
    },
    store::{
        RedlockStore,
        claim_state::{is_ending, last_proposed_token},
    },
};

/// A flag that the client adds to the response of a server that had not voted yet when the release started.
const NEVER_VOTED: u8 = 4;

impl RedlockStore {
    /// Releases a held lock, and returns as soon as a majority agrees on the outcome.
    pub(super) async fn release_votes(&self, claim: &Claim) -> Result<Released> {
        let missing = self.stragglers.stop_votes(claim);
        let names = self.names(claim.key());
        let may_have_reserved = AtomicBool::new(false);
        let request = Arc::new(self.release_request(claim, &names));
        let max_token = self.max_proposed_token(claim);
        let release = |(index, voter): (usize, &Arc<Voter>)| {
            let response = Arc::clone(voter).release(claim.begun(), Arc::clone(&request), max_token);
            let recovery_if_missing = missing.contains(&index).then(|| Arc::clone(&self.recovery));
            let flag_missing_vote = move |response: Response<u8>| {
                let Some(recovery) = recovery_if_missing else { return response };
                if response.value & FREED == 0 {
                    recovery.check_for_loss();
                }
                Response { value: response.value | NEVER_VOTED, ..response }
            };
            indexed(index, response.map_ok(flag_missing_vote))
        };
        let pending = self.contacted_servers(claim).map(release).collect();
        let tally = ReleaseTally::default();
        let read = |response: &Response<u8>| {
            may_have_reserved.fetch_or(response.may_have_reserved(), Ordering::Relaxed);
            tally.count(response)
        };
        let freed = self.servers.majority_of(pending, read, |pending| self.stragglers.finish(pending)).await;
        let freed = freed.or_else(|error| tally.outcome_among_voters(self.servers.majority()).ok_or(error));
        if may_have_reserved.into_inner() {
            self.reservations.watch(&names);
        }
        Ok(if freed? { Released::Freed } else { Released::NotOwner })
    }

    /// Removes a claim's votes and queue positions from every server that may have them. The caller retries errors.
    ///
    /// Calls `on_free` once a majority of the servers has confirmed that.
    pub(super) async fn clean_up(&self, claim: &Claim, mut on_free: impl FnMut() + Send) -> Result<()> {
        let was_ending = is_ending(claim);
        self.stragglers.stop_votes(claim);
        let names = self.names(claim.key());
        let request = Arc::new(self.release_request(claim, &names));
        let max_token = self.max_proposed_token(claim);
        let clean_up =
            |voter: &Arc<Voter>| Arc::clone(voter).clean_up(claim.begun(), Arc::clone(&request), max_token);
        let already_acked = self.cleanup_acks.get(claim);
        let remaining = self.contacted_servers(claim).filter(|(index, _)| !already_acked.contains(index));
        let mut pending: FuturesUnordered<_> = remaining
            .map(|(index, voter)| voter.with_timeout(clean_up(voter)).map(move |reply| (index, reply)))
            .collect();
        // A server that wasn't contacted doesn't count, because it may be down.
        let mut clean_servers = already_acked.len();
        let (mut indices, mut replies) = (Vec::new(), Vec::new());
        while let Some((index, reply)) = pending.next().await {
            clean_servers += usize::from(reply.is_ok());
            if clean_servers >= self.servers.majority() {
                on_free();
            }
            indices.push(index);
            replies.push(reply);
        }
        if replies.iter().flatten().any(|response| response.value & FREED == 0) {
            self.recovery.check_for_loss();
        }
        if was_ending || replies.iter().flatten().any(Response::may_have_reserved) {
            self.reservations.watch(&names);
        }
        let index_if_acked = |(index, response): (usize, &Result<_>)| response.is_ok().then_some(index);
        let acked: Vec<_> = indices.into_iter().zip(&replies).filter_map(index_if_acked).collect();
        let failures: Vec<_> = replies.into_iter().filter_map(Result::err).collect();
        // If a server doesn't accept a connection even on a retry, no request to it is in flight. If it has voted for
        // the claim, that vote expires with its lease.
        let is_minority = failures.len() < self.servers.majority();
        let are_unreachable =
            || !already_acked.is_empty() && failures.iter().all(|failure| failure.effect() == Effect::None);
        let is_done = failures.is_empty() || is_minority && are_unreachable();
        if !is_done {
            self.cleanup_acks.add(claim, &acked);
            return Err(self.servers.unavailable(0, failures));
        }
        if !already_acked.is_empty() {
            self.cleanup_acks.remove(claim);
        }
        Ok(())
    }

    fn release_request(&self, claim: &Claim, names: &Names) -> Request {
        let channel = claim.waits().then_some(self.servers.channel.as_str());
        ReleaseArgs { names, owner: claim.owner(), channel }.to_request()
    }

    /// Returns an upper bound for the tokens that a claim has proposed. The store's largest token would always be safe,
    /// but it would force other claims that are in flight to retry.
    fn max_proposed_token(&self, claim: &Claim) -> u64 {
        last_proposed_token(claim).unwrap_or_else(|| self.max_token.load(Ordering::Relaxed))
    }
}

impl HandOn for Servers {
    async fn hand_on(&self, names: &Names) -> bool {
        let request = Request { script: &RESERVE_NEXT, keys: lock_and_queue(names), arguments: Vec::new() };
        self.majority_of(self.send(request), |response| Some(response.value), drop).await.unwrap_or(false)
    }
}

/// Counts the servers that freed the key, had lost their vote for the lock, or never voted for it.
#[derive(Default)]
struct ReleaseTally {
    freed: AtomicUsize,
    lost: AtomicUsize,
    never_voted: AtomicUsize,
}

impl ReleaseTally {
    /// Counts a response. Returns whether the server freed the key, or `None` if the response is inconclusive.
    fn count(&self, response: &Response<u8>) -> Option<bool> {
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

    /// Returns whether the lock was held until the release, if too few servers had voted for a majority to confirm it.
    /// The outcome is certain if the lock is gone from a majority, and those of them that had voted for it agree.
    fn outcome_among_voters(&self, majority: usize) -> Option<bool> {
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
