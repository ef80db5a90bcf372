//! The lock protocol: acquire, renew, release and clean up by compare-and-swap.
//!
//! `docs/models.md` gives the reason for each rule. Change the model first if you change one.

pub(crate) mod records;
pub(crate) mod wait;

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use lock_core::{
    Capabilities, Error, ErrorKind, FencingToken, Identity, Key, Locker, Options, Result, TokenOrder,
    backend::{
        AcquireReply, BootInstant, Claim, Effect, ExpiringMap, Inspect, LeaseStore, Leased, OwnerId,
        ReleaseListener, Released, Renewal, WaitingStore, background_runtime,
    },
};

use crate::{
    protocol::record::State,
    register::Register,
    store::{
        records::{MAX_ATTEMPTS, Observation, Records, too_many_conflicts, with_possible_effect},
        wait::{Listener, Polling},
    },
};

/// A locker on the register `R`. A backend wraps this type in its own.
pub type RegisterLocker<R> = Locker<Leased<Registered<R>>>;

/// Implements the lock protocol on a [`Register`].
pub struct Registered<R: Register> {
    records: Records<R>,
    ttl: Duration,
    identity: Option<Identity>,
    /// For each claim whose acquiring write may still be applied, the record on which that write is conditional.
    in_flight: ExpiringMap<OwnerId, Arc<Observation<R>>>,
}

impl<R: Register> Registered<R> {
    /// Creates a locker on `register`. This sends no request.
    ///
    /// # Errors
    ///
    /// - [`InvalidInput`](ErrorKind::InvalidInput): the options are inconsistent.
    /// - [`Closed`](ErrorKind::Closed): this was called outside a tokio runtime.
    pub fn locker(register: R, options: &Options) -> Result<RegisterLocker<R>> {
        let ttl: Duration = options.check()?.ttl();
        let records: Records<R> = Records::new(register, background_runtime()?);
        let store = Self { records, ttl, identity: options.identity(), in_flight: ExpiringMap::default() };
        Ok(Locker::new(Leased::new(store, options)?))
    }

    /// Returns the register.
    #[must_use]
    pub fn register(&self) -> &Arc<R> {
        &self.records.register
    }

    /// Returns the state in which `claim` has replaced the holder of `previous`.
    fn acquired_state(&self, claim: &Claim, previous: &State) -> State {
        let now = SystemTime::now();
        let micros: u128 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
        // The stored token is too small if the record was restored, or recreated by a former holder's delayed write.
        let next_token: u64 = previous.token.map_or(0, FencingToken::get).max(micros as u64) + 1;
        let stores_token = self.register().capabilities().tokens != TokenOrder::Cluster;
        State {
            holder: Some(claim.owner().to_string()),
            ttl: claim.ttl(),
            token: stores_token.then(|| FencingToken::new(next_token)),
            since: Some(now),
            identity: self.identity.clone(),
            eviction: previous.recent_eviction(),
            ..previous.clone()
        }
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        let key: &Key = claim.key();
        let owner: OwnerId = claim.owner();
        let mut record: Arc<Observation<R>> = self.records.read(key).await?;
        for _ in 0..MAX_ATTEMPTS {
            // Every write so far was conditional on a version that is gone, so none of them can be applied any more.
            if self.in_flight.get(&owner).is_some_and(|base| base.version != record.version) {
                self.in_flight.remove(&owner);
            }
            if record.is_held_by(&owner.hex()) {
                return grant(claim, &record);
            }
            let free_in: Duration = record.free_in();
            if record.state.holder.is_some() && !free_in.is_zero() {
                return Ok(AcquireReply::Busy { free_in, effect: self.effect(claim) });
            }
            let earlier_effect: Effect = self.effect(claim);
            // The cleanup gives up one TTL after it starts.
            self.in_flight.insert(owner, Arc::clone(&record), BootInstant::now().after(10 * claim.ttl()));
            record = match self.records.write(&record, self.acquired_state(claim, &record.state)).await {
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
        Err(too_many_conflicts())
    }

    /// Returns whether `claim`, which was not granted, may hold its key now or later.
    fn effect(&self, claim: &Claim) -> Effect {
        if self.in_flight.get(&claim.owner()).is_some() { Effect::Possible } else { Effect::None }
    }

    /// Writes `change` if `claim` holds its key. Otherwise returns the record that shows that it doesn't.
    async fn write_as_holder(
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

/// Saves the token in [`Claim::store_state`], which is zero until the claim is granted.
fn grant<R: Register>(claim: &Claim, record: &Observation<R>) -> Result<AcquireReply> {
    let token: Option<FencingToken> = record.token().filter(|token| token.get() > 0);
    claim.store_state().store(token.map_or(1, FencingToken::get), Ordering::Relaxed);
    let message = "the server's version of the lock record is not a number, so it cannot be a fencing token";
    let token = token.ok_or_else(|| Error::new(ErrorKind::Unexpected, message))?;
    Ok(AcquireReply::Granted { token, ttl: claim.ttl() })
}

fn granted_token(claim: &Claim) -> Option<FencingToken> {
    Some(claim.store_state().load(Ordering::Relaxed)).filter(|token| *token > 0).map(FencingToken::new)
}

impl<R: Register> LeaseStore for Registered<R> {
    fn capabilities(&self) -> Capabilities {
        self.register().capabilities().with_runs()
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        self.try_acquire(claim).await.map_err(|error| {
            error.with_effect(if granted_token(claim).is_some() {
                Effect::Possible
            } else {
                self.effect(claim)
            })
        })
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        Ok(Renewal::of(self.write_as_holder(claim, |state| state).await?.is_ok(), claim.ttl()))
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let id: Option<String> = Some(claim.owner().to_string());
        let result =
            self.write_as_holder(claim, |state| State { freed_by: id.clone(), ..state.freed() }).await?;
        Ok(match result {
            Err(record) if record.state.freed_by != id => Released::NotOwner,
            _ => Released::Freed,
        })
    }

    async fn undo(&self, claim: &Claim) -> Result<()> {
        let Some(base) = self.in_flight.get(&claim.owner()) else {
            return if granted_token(claim).is_some() { self.release(claim).await.map(drop) } else { Ok(()) };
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
                self.release(claim).await?;
            }
        }
        self.in_flight.remove(&claim.owner());
        Ok(())
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        Ok(self.records.read(claim.key()).await?.is_held_by(&claim.owner().hex()))
    }

    async fn write_record(&self, claim: &Claim, text: &str) -> Result<bool> {
        Ok(self.write_as_holder(claim, |state| State { runs: text.to_owned(), ..state }).await?.is_ok())
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        Ok(Some(self.records.read(key).await?.state.runs.clone()).filter(|runs| !runs.is_empty()))
    }

    fn takeover_in(&self, key: &Key) -> Option<Duration> {
        let last: Arc<Observation<R>> = self.records.last_held(key)?;
        last.seems_abandoned().then(|| last.free_in())
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(&self.records)
    }
}

impl<R: Register> WaitingStore for Registered<R> {
    fn listener(&self, key: &Key) -> impl ReleaseListener {
        match self.register().listener(key) {
            Some(listener) => Listener::Notified(listener),
            None => Listener::Polling(Polling::new(self.ttl)),
        }
    }
}

impl<R: Register> fmt::Debug for Registered<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registered").finish_non_exhaustive()
    }
}
