//! The renewal state of a lease: its validity, its next renewal, and what the servers reported about it.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::lease_store::Renewal,
    error::Result,
    token::FencingToken,
    util::{clock::BootInstant, mutex::Mutex},
    validity::Validity,
};

/// Something that the background task renews.
pub(crate) struct Lease<T> {
    /// The claim or the session that the lease keeps alive.
    subject: T,
    validity: Arc<Validity>,
    // The stage is only written while the `EngineState` is locked too.
    pub(crate) renewal: Mutex<RenewalState>,
}

pub(crate) struct RenewalState {
    pub(crate) stage: RenewalStage,
    /// The smallest TTL that any server has granted. Servers can differ, and one with a smaller TTL may take over.
    pub(crate) min_ttl: Duration,
    /// The fencing token, for log messages. It is 0 before the grant, and for a session.
    pub(crate) token: u64,
    /// The minimum time that remained when a renewal was confirmed, in milliseconds, or [`NO_RENEWAL`] before the first
    /// renewal. A `Duration` would add 16 bytes to each held lock.
    min_remaining: u32,
}

const NO_RENEWAL: u32 = u32::MAX;

#[derive(Clone, Copy)]
pub(crate) enum RenewalStage {
    /// A renewal is scheduled. The fields are those of a [`Due`], which itself would add 8 bytes to each held lock.
    Due(BootInstant, u32),
    /// A renewal is in flight, or none has been scheduled.
    Idle,
    /// The hold was released, or the lease was lost.
    Stopped,
}

/// The time when a renewal is due, and a sequence number that distinguishes renewals that are due at the same time.
pub(crate) type Due = (BootInstant, u32);

impl<T> Lease<T> {
    pub(crate) fn new(subject: T, ttl: Duration, validity: Arc<Validity>) -> Arc<Self> {
        let renewal =
            RenewalState { stage: RenewalStage::Idle, min_ttl: ttl, token: 0, min_remaining: NO_RENEWAL };
        Arc::new(Self { subject, validity, renewal: Mutex::new(renewal) })
    }

    pub(crate) fn subject(&self) -> &T {
        &self.subject
    }

    pub(crate) fn validity(&self) -> &Arc<Validity> {
        &self.validity
    }

    /// Returns the minimum time that remained when a renewal was confirmed, or `None` before the first renewal.
    pub(crate) fn least_remaining(&self) -> Option<Duration> {
        let millis = self.renewal.lock().min_remaining;
        (millis != NO_RENEWAL).then(|| Duration::from_millis(millis.into()))
    }

    /// Records what the servers granted. Call this before the lease is renewed or passed to a guard.
    pub(crate) fn grant(&self, token: FencingToken, ttl: Duration, deadline: BootInstant) {
        let mut renewal = self.renewal.lock();
        renewal.min_ttl = ttl;
        renewal.token = token.get();
        drop(renewal);
        self.validity.extend(deadline);
        self.validity.cap(deadline);
    }

    /// Records the response to a renewal, which arrived `remaining` before the deadline. Returns the smallest TTL so
    /// far and whether this response lowered it, or `None` if renewals have been stopped.
    pub(crate) fn record_renewal(
        &self,
        response: &Result<Renewal>,
        remaining: Duration,
    ) -> Option<(Duration, bool)> {
        let mut renewal = self.renewal.lock();
        let previous_ttl = renewal.min_ttl;
        if let Ok(Renewal::Extended(granted)) = response {
            renewal.min_ttl = previous_ttl.min(*granted);
            let remaining = u32::try_from(remaining.as_millis()).unwrap_or(NO_RENEWAL - 1);
            renewal.min_remaining = renewal.min_remaining.min(remaining);
        }
        let is_stopped = matches!(renewal.stage, RenewalStage::Stopped);
        (!is_stopped).then_some((renewal.min_ttl, renewal.min_ttl < previous_ttl))
    }
}
