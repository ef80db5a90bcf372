//! The lock protocol: acquire, renew, release and clean up by compare-and-swap.
//!
//! `docs/internals/models.md` gives the reason for each rule. Change the model first if you change one.

mod acquire;
mod grace;
mod limits;
pub(crate) mod observation;
pub(crate) mod records;
mod release;
mod renew;
pub(crate) mod wait;
mod writer;

use std::{fmt, sync::Arc, time::Duration};

use lock_core::{
    __private::{DIVERGED, ExpiringMap, Expiry},
    Key, Locker, Options, Result,
    backend::{
        AcquireReply, Claim, DynInspect, LeaseStore, Leased, Mode, OwnerId, ReleaseListener, Released,
        Renewal, WaitingStore, background_runtime,
    },
    inspect::{Capabilities, Identity},
};

use crate::{
    protocol::record::State,
    register::Register,
    store::{
        limits::{MAX_REQUESTS, Purpose},
        observation::{Observation, Origin},
        records::Records,
        wait::{Listener, Polling},
        writer::Writer,
    },
};

/// A locker on the register `R`. A backend wraps this type in its own.
pub type RegisterLocker<R> = Locker<Leased<Registered<R>>>;

/// Implements the lock protocol on a [`Register`].
pub struct Registered<R: Register> {
    records: Records<R>,
    ttl: Duration,
    request_timeout: Duration,
    identity: Option<Identity>,
    /// For each claim whose acquiring write may still be applied, the record on which that write is conditional.
    in_flight: ExpiringMap<OwnerId, Arc<Observation<R>>>,
    writers: ExpiringMap<OwnerId, Arc<Writer<R>>>,
}

impl<R: Register> Registered<R> {
    /// Creates a locker on `register`. This sends no request.
    ///
    /// # Errors
    ///
    /// - [`InvalidInput`](lock_core::ErrorKind::InvalidInput): the options are inconsistent.
    /// - [`Closed`](lock_core::ErrorKind::Closed): this was called outside a tokio runtime.
    pub fn locker(register: R, options: &Options) -> Result<RegisterLocker<R>> {
        let timing = options.check()?;
        let records: Records<R> = Records::new(register, background_runtime()?, timing.request_timeout());
        let store = Self {
            records,
            ttl: timing.ttl(),
            request_timeout: timing.request_timeout(),
            identity: options.identity(),
            in_flight: ExpiringMap::default(),
            writers: ExpiringMap::default(),
        };
        Ok(Locker::new(Leased::new(store, options)?))
    }

    /// Returns the register.
    #[must_use]
    pub fn register(&self) -> &Arc<R> {
        &self.records.register
    }
}

impl<R: Register> LeaseStore for Registered<R> {
    // One kind of call must leave connections for the others.
    const MAX_IN_FLIGHT: usize = MAX_REQUESTS / 2;

    fn capabilities(&self) -> Capabilities {
        self.register().capabilities().with_runs().with_listing_and_breaking()
    }

    fn acquire(&self, claim: &Claim) -> impl Future<Output = Result<AcquireReply>> + Send {
        self.acquire_claim(claim)
    }

    fn renew(&self, claim: &Claim) -> impl Future<Output = Result<Renewal>> + Send {
        self.renew_claim(claim)
    }

    fn release(&self, claim: &Claim) -> impl Future<Output = Result<Released>> + Send {
        self.release_claim(claim)
    }

    fn undo(&self, claim: &Claim, _: impl FnMut() + Send) -> impl Future<Output = Result<()>> + Send {
        self.undo_claim(claim)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        Ok(self.records.read(claim.key()).await?.is_held_by(&claim.owner().hex()))
    }

    async fn write_record(&self, claim: &Claim, text: &str) -> Result<bool> {
        let change = |state| State { runs: text.to_owned(), ..state };
        Ok(self.write_as_holder(claim, Purpose::Other, change).await?.is_ok())
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        let record: Arc<Observation<R>> = self.records.read(key).await?;
        let State { runs, expiry, .. } = &record.state;
        let mut text: String = expiry.map(Expiry::to_line).unwrap_or_default() + runs;
        if record.origin != Origin::Store && !runs.is_empty() {
            text += DIVERGED;
        }
        Ok(Some(text).filter(|text| !text.is_empty()))
    }

    fn takeover_in(&self, key: &Key) -> Option<Duration> {
        let last: Arc<Observation<R>> = self.records.last_held(key)?;
        last.seems_abandoned().then(|| last.free_in())
    }

    fn inspect(&self) -> Option<&dyn DynInspect> {
        Some(&self.records)
    }
}

impl<R: Register> WaitingStore for Registered<R> {
    fn listener(&self, key: &Key, _: Mode) -> impl ReleaseListener {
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
