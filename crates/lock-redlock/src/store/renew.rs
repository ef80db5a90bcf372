//! Renewals of holds.

use std::{iter, sync::Arc};

use lock_core::{
    Result,
    backend::{BoxFuture, Claim, OwnerId, Renewal},
};
use lock_redis::{RENEW, Response};

use crate::{
    protocol::scripts::{Refused, Request},
    store::{RedlockStore, claim_state::token_of},
};

impl RedlockStore {
    pub(crate) async fn renew_votes(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        let keys = claims.iter().map(|claim| self.names(claim.key()).lock().to_owned()).collect();
        let owners: Arc<[_]> = claims.iter().map(|claim| claim.owner()).collect();
        let arguments = iter::once(self.servers.ttl.as_millis().to_string());
        let arguments = arguments.chain(owners.iter().map(OwnerId::to_string)).collect();
        let asked = self.servers.ask(Request { script: &RENEW, keys, arguments });
        // The answer of the last server may come after the renewal is decided.
        let noted = asked.into_requests().map(|asked| {
            let (lacking, owners) = (Arc::clone(&self.lacking), Arc::clone(&owners));
            let noted = async move {
                let (server, reply) = asked.await;
                lacking.note(&owners, server, &reply);
                (server, reply)
            };
            Box::pin(noted) as BoxFuture<'static, _>
        });
        let read = |answer: &Response<Vec<bool>>, index: usize| answer.value.get(index).copied();
        let rest = |pending| self.unfinished.hear(pending);
        let renewed = self.servers.majority_of_each(claims.len(), noted.collect(), read, rest).await;
        let renewed = renewed.into_iter().zip(claims).map(|(renewed, claim)| {
            let missing = self.lacking.take(claim, self.servers.voters.len());
            if let (Ok(true), false, Some(token)) = (&renewed, missing.is_empty(), token_of(claim)) {
                let request = self.vote_request(claim, &self.names(claim.key()), token, Refused::Goes);
                self.unfinished.regain_votes(claim, request, missing);
            }
            Ok(Renewal::of(renewed?, claim.ttl()))
        });
        renewed.collect()
    }
}
