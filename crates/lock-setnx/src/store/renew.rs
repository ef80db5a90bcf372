//! Renewals. A batch needs one request for its exclusive locks, and another for its shared locks.

use std::iter;

use futures_util::future::join;
use lock_core::{
    Result,
    backend::{Claim, Renewal},
};
use lock_redis_common::{Names, RENEW, Script};

use crate::{
    error,
    protocol::scripts::RENEW_SHARED,
    store::{SetnxStore, value_prefix},
};

impl SetnxStore {
    /// Returns the results in the order of `claims`.
    pub(crate) async fn renew_claims(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        let (shared, exclusive): (Vec<&Claim>, Vec<&Claim>) =
            claims.iter().copied().partition(|claim| claim.is_shared());
        let (shared, exclusive) = join(self.extend(&shared), self.extend(&exclusive)).await;
        let mut shared = shared.map(Vec::into_iter);
        let mut exclusive = exclusive.map(Vec::into_iter);
        let result = |claim: &&Claim| {
            let results = if claim.is_shared() { &mut shared } else { &mut exclusive };
            let renewed: Option<bool> = results.as_mut().map_err(|error| error.clone())?.next();
            let renewed = renewed.ok_or_else(|| {
                error::unexpected_response(self.node.server(), "the response is incomplete")
            })?;
            Ok(Renewal::of(renewed, claim.ttl()))
        };
        claims.iter().map(result).collect()
    }

    /// Returns whether a shared claim holds its key, without renewing it.
    pub(crate) async fn verify_shared(&self, claim: &Claim) -> Result<bool> {
        let names = self.names(claim.key());
        let (keys, arguments) = ([names.lock(), &names.readers()], ["", &value_prefix(claim)]);
        let response = self.node.run::<Vec<bool>>(&RENEW_SHARED, &keys, &arguments).await?;
        Ok(response.value == [true])
    }

    /// Renews the leases of `claims`, which all have the same mode. Returns whether each holds its key.
    async fn extend(&self, claims: &[&Claim]) -> Result<Vec<bool>> {
        let Some(is_shared) = claims.first().map(|claim| claim.is_shared()) else { return Ok(Vec::new()) };
        let names = |claim: &&Claim| {
            let names = self.names(claim.key());
            (is_shared.then(|| names.readers()), names)
        };
        let names: Vec<(Option<String>, Names)> = claims.iter().map(names).collect();
        let owners: Vec<String> = claims.iter().map(|claim| value_prefix(claim)).collect();
        let keys: Vec<&str> = names
            .iter()
            .flat_map(|(readers, names)| iter::once(names.lock()).chain(readers.as_deref()))
            .collect();
        let arguments: Vec<&str> =
            iter::once(&*self.ttl).chain(owners.iter().map(|owner| &**owner)).collect();
        let script: &Script = if is_shared { &RENEW_SHARED } else { &RENEW };
        Ok(self.node.renew(script, &keys, &arguments).await?.value)
    }
}
