//! Renews a lock by rewriting its record. Releases and the run history use the same conditional write.
//!
//! # How it works
//!
//! A renewal that times out stays in flight next to its retry, and only one write can replace a version. Two rules keep
//! them from rejecting each other's writes. Neither affects safety, because every write is conditional.
//!
//! - A write uses up the version that it replaces. The next one gets its version from that write's response or from a
//!   read, whichever arrives first.
//! - Only the newest renewal sends a write, because it extends the lease the most.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, Claim, Effect, Renewal, restart_timeout},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    protocol::record::State,
    register::Register,
    store::{
        Registered,
        acquire::granted_token,
        limits::Purpose,
        observation::Observation,
        records::{MAX_ATTEMPTS, stamped, too_many_conflicts},
        writer::Writer,
    },
};

impl<R: Register> Registered<R> {
    /// Writes a new version of the record, from which waiters count the TTL again.
    pub(super) async fn renew_claim(&self, claim: &Claim) -> Result<Renewal> {
        let written = self.write_as_holder(claim, Purpose::Renewal, |state| state).await?;
        Ok(Renewal::of(written.is_ok(), claim.ttl()))
    }

    /// Returns the writer of `claim`, and keeps it for longer than the next lease.
    pub(super) fn writer(&self, claim: &Claim) -> Arc<Writer<R>> {
        let writer: Arc<Writer<R>> = self.writers.get(&claim.owner()).unwrap_or_else(|| {
            Arc::new(Writer { base: Mutex::default(), has_base: Notify::new(), renewals: AtomicU64::new(0) })
        });
        self.writers.insert(claim.owner(), Arc::clone(&writer), BootInstant::now().after(2 * claim.ttl()));
        writer
    }

    /// Writes `change` if `claim` holds its key. Otherwise returns the record that shows that it doesn't.
    pub(super) async fn write_as_holder(
        &self,
        claim: &Claim,
        purpose: Purpose,
        mut change: impl FnMut(State) -> State,
    ) -> Result<Result<(), Arc<Observation<R>>>> {
        let id: &str = &claim.owner().hex();
        let writer: Arc<Writer<R>> = self.writer(claim);
        let renewal: Option<u64> =
            (purpose == Purpose::Renewal).then(|| writer.renewals.fetch_add(1, Ordering::Relaxed) + 1);
        let mut effect = Effect::None;
        let mut sent_nonce: Option<u64> = None;
        // Each round is either a read or a write.
        for _ in 0..2 * MAX_ATTEMPTS {
            if renewal.is_some_and(|number| number != writer.renewals.load(Ordering::Relaxed)) {
                return Err(Error::new(ErrorKind::Unavailable, "a newer renewal has replaced this one"));
            }
            let has_base = writer.has_base.notified();
            let Some(base) = writer.base.lock().take() else {
                tokio::select! {
                    biased;
                    () = has_base => restart_timeout(),
                    record = self.records.read_for(purpose, claim.key()) => {
                        let record = record.map_err(|error| error.with_effect(effect))?;
                        if !record.is_held_by(id) {
                            return Ok(Err(record));
                        }
                        // Only a write of this call counts. Waiters may have been watching any other for a while.
                        let is_applied = sent_nonce == Some(record.state.nonce);
                        writer.set_base(record);
                        if is_applied {
                            return Ok(Ok(()));
                        }
                    }
                }
                continue;
            };
            // Prefer the granted token, because the record's version is newer if another program has edited it.
            let state = State { token: granted_token(claim).or(base.token()), ..base.state.clone() };
            let state = stamped(change(state));
            sent_nonce = Some(state.nonce);
            match self.records.write_for(purpose, &base, state).await {
                Ok(Some(written)) => {
                    if written.is_held_by(id) {
                        writer.set_base(written);
                    }
                    return Ok(Ok(()));
                }
                // An earlier copy of the request may have succeeded.
                Ok(None) => effect = Effect::Possible,
                Err(error) if error.effect() == Effect::None => {
                    writer.base.lock().get_or_insert(base);
                    return Err(error.with_effect(effect));
                }
                Err(error) => return Err(error),
            }
        }
        Err(too_many_conflicts())
    }
}
