//! Renews a lock by rewriting its record. Releases and the run history use the same conditional write.

use std::sync::Arc;

use lock_core::{
    Key, Result,
    backend::{Claim, Renewal},
};

use crate::{
    protocol::record::State,
    register::Register,
    store::{
        Registered,
        acquire::granted_token,
        records::{MAX_ATTEMPTS, Observation, too_many_conflicts, with_possible_effect},
    },
};

impl<R: Register> Registered<R> {
    /// Writes a new version of the record, from which waiters count the TTL again.
    pub(super) async fn renew_claim(&self, claim: &Claim) -> Result<Renewal> {
        Ok(Renewal::of(self.write_as_holder(claim, |state| state).await?.is_ok(), claim.ttl()))
    }

    /// Writes `change` if `claim` holds its key. Otherwise returns the record that shows that it doesn't.
    pub(super) async fn write_as_holder(
        &self,
        claim: &Claim,
        change: impl Fn(State) -> State,
    ) -> Result<Result<(), Arc<Observation<R>>>> {
        let key: &Key = claim.key();
        let id: &str = &claim.owner().hex();
        let mut record: Arc<Observation<R>> =
            match self.records.last_held(key).filter(|last| last.is_held_by(id)) {
                Some(last) => last,
                None => self.records.read(key).await?,
            };
        for _ in 0..MAX_ATTEMPTS {
            if !record.is_held_by(id) {
                return Ok(Err(record));
            }
            // Prefer the granted token, because the record's version is newer if another program has edited it.
            let state = State { token: granted_token(claim).or(record.token()), ..record.state.clone() };
            if self.records.write(&record, change(state)).await?.is_some() {
                return Ok(Ok(()));
            }
            // A read that shows the claim is not a renewal. Waiters may have been watching that version for a while.
            record = self.records.read(key).await.map_err(with_possible_effect)?;
        }
        Err(too_many_conflicts())
    }
}
