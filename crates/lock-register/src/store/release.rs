//! Releases a lock, and cleans up after an acquire that failed or was cancelled.

use std::sync::Arc;

use lock_core::{
    Result,
    backend::{Claim, Released},
};

use crate::{
    protocol::record::State,
    register::Register,
    store::{
        Registered,
        acquire::granted_token,
        records::{Observation, too_many_conflicts},
    },
};

impl<R: Register> Registered<R> {
    pub(super) async fn release_claim(&self, claim: &Claim) -> Result<Released> {
        let id: Option<String> = Some(claim.owner().to_string());
        let result =
            self.write_as_holder(claim, |state| State { freed_by: id.clone(), ..state.freed() }).await?;
        Ok(match result {
            Err(record) if record.state.freed_by != id => Released::NotOwner,
            _ => Released::Freed,
        })
    }

    pub(super) async fn undo_claim(&self, claim: &Claim) -> Result<()> {
        let Some(base) = self.in_flight.get(&claim.owner()) else {
            return if granted_token(claim).is_some() {
                self.release_claim(claim).await.map(drop)
            } else {
                Ok(())
            };
        };
        // Replacing `base` stops every delayed copy of the acquire. That harms no holder, because `base` was free or
        // had expired.
        let is_replaced = self.records.write(&base, base.state.clone().freed()).await?.is_some();
        if !is_replaced {
            let record: Arc<Observation<R>> = self.records.read(claim.key()).await?;
            if record.version == base.version {
                return Err(too_many_conflicts());
            }
            if record.is_held_by(&claim.owner().hex()) {
                self.release_claim(claim).await?;
            }
        }
        self.in_flight.remove(&claim.owner());
        Ok(())
    }
}
