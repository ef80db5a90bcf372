//! Renews leases, and requests the votes that a held lock is missing.

use std::{iter, sync::Arc};

use lock_core::{
    Result,
    backend::{BoxFuture, Claim, OwnerId, Renewal},
};
use lock_redis_common::{RENEW, Response};

use crate::{
    client::voter::Voter,
    protocol::{args::OnBusy, scripts::Request},
    store::{RedlockStore, claim_state::granted_token},
};

impl RedlockStore {
    pub(crate) async fn renew_votes(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        let keys = claims.iter().map(|claim| self.names(claim.key()).lock().to_owned()).collect();
        let owners: Arc<[_]> = claims.iter().map(|claim| claim.owner()).collect();
        let arguments = iter::once(self.servers.ttl.as_millis().to_string());
        let arguments = arguments.chain(owners.iter().map(OwnerId::to_string)).collect();
        let pending = self.servers.send_with(Request { script: &RENEW, keys, arguments }, Voter::renew);
        // The last server may respond after the outcome is known, so each request records its own missing votes.
        let tracked = pending.into_iter().map(|request| {
            let missing_votes = Arc::clone(&self.missing_votes);
            let owners = Arc::clone(&owners);
            let tracked = async move {
                let (server, reply) = request.await;
                missing_votes.record(&owners, server, &reply);
                (server, reply)
            };
            Box::pin(tracked) as BoxFuture<'static, _>
        });
        let read = |response: &Response<Vec<bool>>, index: usize| response.value.get(index).copied();
        let finish_rest = |pending| self.stragglers.finish(pending);
        // Late votes still extend the leases.
        let renewed = self
            .servers
            .majority_of_each(claims.len(), self.servers.ttl, tracked.collect(), read, finish_rest)
            .await;
        let renewed = renewed.into_iter().zip(claims).map(|(renewed, claim)| {
            let missing = self.missing_votes.take(claim, self.servers.voters.len());
            if let (Ok(true), false, Some(token)) = (&renewed, missing.is_empty(), granted_token(claim)) {
                let request = self.vote_request(claim, &self.names(claim.key()), token, OnBusy::GiveUp);
                self.stragglers.regain_votes(claim, request, missing);
            }
            Ok(Renewal::of(renewed?, claim.ttl()))
        });
        renewed.collect()
    }
}
