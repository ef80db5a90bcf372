//! Acquires a key by replacing a record that is free or has expired.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use lock_core::{
    Error, ErrorKind, FencingToken, Key, Result,
    backend::{AcquireReply, BootInstant, Claim, Effect, OwnerId},
    inspect::TokenOrder,
};

use crate::{
    protocol::record::State,
    register::Register,
    store::{
        Registered,
        observation::{Observation, Origin},
        records::{MAX_ATTEMPTS, too_many_conflicts},
    },
};

impl<R: Register> Registered<R> {
    /// Tries to acquire the key. The effect of an error shows whether the claim needs a cleanup.
    pub(super) async fn acquire_claim(&self, claim: &Claim) -> Result<AcquireReply> {
        let reply = self.try_acquire(claim).await;
        reply.inspect(|_| self.records.grace.record_acquire(BootInstant::now())).map_err(|error| {
            error.with_effect(if granted_token(claim).is_some() {
                Effect::Possible
            } else {
                self.effect(claim)
            })
        })
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        let key: &Key = claim.key();
        let owner: OwnerId = claim.owner();
        let mut record: Arc<Observation<R>> = self.records.read(key).await?;
        let freed_by: Option<String> = record.state.freed_by.clone();
        for writes in 0..=MAX_ATTEMPTS {
            // Every write so far was conditional on a version that is gone, so none of them can be applied any more.
            if self.in_flight.get(&owner).is_some_and(|base| base.version != record.version) {
                self.in_flight.remove(&owner);
            }
            if record.is_held_by(&owner.hex()) {
                self.writer(claim).set_base(Arc::clone(&record));
                return grant(claim, &record);
            }
            let free_in: Duration = record.free_in();
            if record.state.holder.is_some() && !free_in.is_zero() {
                return Ok(AcquireReply::Busy { free_in, effect: self.effect(claim) });
            }
            if writes == MAX_ATTEMPTS {
                break;
            }
            let earlier_effect: Effect = self.effect(claim);
            // The cleanup gives up one TTL after it starts.
            self.in_flight.insert(owner, Arc::clone(&record), BootInstant::now().after(10 * claim.ttl()));
            let state: State = match (record.origin, &record.version) {
                // The token can only be compared with the store's versions once the record exists again.
                (Origin::Memory, None) => record.freed(),
                _ => self.acquired_state(claim, &record),
            };
            record = match self.records.write(&record, state).await {
                Ok(Some(written)) => written,
                // A rejection proves nothing, because an earlier copy of the request may have succeeded.
                Ok(None) => self.records.read(&record.state.key).await?,
                Err(error) => {
                    if error.effect().and(earlier_effect) == Effect::None {
                        self.in_flight.remove(&owner);
                    }
                    return Err(error);
                }
            };
        }
        // Another client has held the key during this call, so the writes failed because of ordinary contention.
        if record.state.freed_by != freed_by {
            return Ok(AcquireReply::Busy { free_in: Duration::ZERO, effect: self.effect(claim) });
        }
        Err(too_many_conflicts())
    }

    /// Returns the state in which `claim` has replaced the holder of `base`.
    fn acquired_state(&self, claim: &Claim, base: &Observation<R>) -> State {
        let (previous, now): (&State, SystemTime) = (&base.state, SystemTime::now());
        let last_token: Option<u64> = if self.register().capabilities().tokens == TokenOrder::Cluster {
            // The new version is the token, unless the record comes from a cluster with larger versions.
            let version: Option<FencingToken> = base.version.as_ref().and_then(R::token);
            previous
                .token
                .filter(|token| version.is_some_and(|version| *token > version))
                .map(FencingToken::get)
        } else {
            // The stored token is too small if the record was restored, or recreated by a delayed write.
            let micros: u128 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
            Some(previous.token.map_or(0, FencingToken::get).max(micros as u64))
        };
        State {
            holder: Some(claim.owner().to_string()),
            ttl: claim.ttl(),
            token: last_token.map(|token| FencingToken::new(token + 1)),
            since: Some(now),
            identity: self.identity.clone(),
            eviction: previous.recent_eviction(),
            ..previous.clone()
        }
    }

    /// Returns whether `claim`, which was not granted, may hold its key now or later.
    fn effect(&self, claim: &Claim) -> Effect {
        if self.in_flight.get(&claim.owner()).is_some() { Effect::Possible } else { Effect::None }
    }
}

/// Saves the token in [`Claim::store_state`], which is zero until the claim is granted.
fn grant<R: Register>(claim: &Claim, record: &Observation<R>) -> Result<AcquireReply> {
    let token: Option<FencingToken> = record.token().filter(|token| token.get() > 0);
    claim.store_state().store(token.map_or(1, FencingToken::get), Ordering::Relaxed);
    let message = "the server's version of the lock record is not a number, so it cannot be a fencing token";
    let token = token.ok_or_else(|| Error::new(ErrorKind::Unexpected, message))?;
    Ok(AcquireReply::Granted { token, ttl: claim.ttl() })
}

pub(super) fn granted_token(claim: &Claim) -> Option<FencingToken> {
    Some(claim.store_state().load(Ordering::Relaxed)).filter(|token| *token > 0).map(FencingToken::new)
}
