//! Releases a lock, and cleans up after an acquire that failed or was cancelled.

use std::sync::Arc;

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, Claim, Released},
};
use tokio::time;

use crate::{
    protocol::record::{State, placeholder_owner},
    register::Register,
    store::{
        Registered,
        acquire::granted_token,
        limits::Purpose,
        observation::Observation,
        records::{MAX_ATTEMPTS, too_many_conflicts},
    },
};

impl<R: Register> Registered<R> {
    pub(super) async fn release_claim(&self, claim: &Claim) -> Result<Released> {
        let Some(record) = self.free_as_holder(claim).await? else { return Ok(Released::Freed) };
        // The caller must learn of the loss, so neither an error nor its request timeout may replace the result.
        let timeout = self.request_timeout / 2;
        let freed = time::timeout(timeout, self.free_if_evicted(claim, record)).await;
        if let Err(error) = freed.unwrap_or_else(|_| Err(Error::no_response(timeout))) {
            let key = claim.key();
            tracing::warn!(?key, %error, "cannot free a broken lock; the next client may have to wait for one TTL");
        }
        Ok(Released::NotOwner)
    }

    /// Frees the key if `claim` holds it. Otherwise returns the record that shows that it doesn't.
    async fn free_as_holder(&self, claim: &Claim) -> Result<Option<Arc<Observation<R>>>> {
        let id: Option<String> = Some(claim.owner().to_string());
        let started = BootInstant::now();
        let mut replaced: Option<State> = None;
        let free = |state: State| {
            replaced = Some(state.clone());
            State { freed_by: id.clone(), ..state.freed() }
        };
        let result = self.write_as_holder(claim, Purpose::Other, free).await?;
        self.writers.remove(&claim.owner());
        let Some(record) = result.err().filter(|record| record.state.freed_by != id) else {
            return Ok(None);
        };
        if replaced.is_some_and(|before| may_hide_release(&before, &record.state))
            && self.register().may_have_resent_since(started)
        {
            let message = "cannot confirm the release, because another client has acquired and released the key \
                           since";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(Some(record))
    }

    /// Frees the key if it is locked by the placeholder of `claim`, whose guard must be gone (model R8).
    async fn free_if_evicted(&self, claim: &Claim, mut record: Arc<Observation<R>>) -> Result<()> {
        let placeholder: String = placeholder_owner(claim.key(), claim.owner().to_string());
        for _ in 0..MAX_ATTEMPTS {
            // `freed_by` stays as it is, because it means that a lock was held until its release.
            if !record.is_held_by(&placeholder)
                || self.records.write(&record, record.freed()).await?.is_some()
            {
                return Ok(());
            }
            record = self.records.read(claim.key()).await?;
        }
        Err(too_many_conflicts())
    }

    /// Frees the key if `claim` holds it or was evicted from it.
    async fn free(&self, claim: &Claim) -> Result<()> {
        match self.free_as_holder(claim).await? {
            Some(record) => self.free_if_evicted(claim, record).await,
            None => Ok(()),
        }
    }

    pub(super) async fn undo_claim(&self, claim: &Claim) -> Result<()> {
        let Some(base) = self.in_flight.get(&claim.owner()) else {
            return if granted_token(claim).is_some() { self.free(claim).await } else { Ok(()) };
        };
        // Replacing `base` stops every delayed copy of the acquire. That harms no holder, because `base` was free or
        // had expired.
        let is_replaced = self.records.write(&base, base.freed()).await?.is_some();
        if !is_replaced {
            let record: Arc<Observation<R>> = self.records.read(claim.key()).await?;
            if record.version == base.version {
                return Err(too_many_conflicts());
            }
            if record.is_held_by(&claim.owner().hex()) {
                self.free(claim).await?;
            } else {
                self.free_if_evicted(claim, record).await?;
            }
        }
        self.in_flight.remove(&claim.owner());
        Ok(())
    }
}

/// Returns whether the holder of `before` may have released the key, although `after` doesn't show that. A record only
/// remembers its last release.
fn may_hide_release(before: &State, after: &State) -> bool {
    let was_broken = after.eviction.is_some() && after.eviction != before.eviction;
    !was_broken && after.freed_by.is_some() && after.freed_by != before.freed_by
}
