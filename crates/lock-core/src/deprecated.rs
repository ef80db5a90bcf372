//! Deprecated names, kept so that existing programs still compile.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use tokio::runtime::Handle;

use crate::{
    backend,
    claim::Claim,
    error::{Effect, Error, Result},
    holder::listing::LockHolder,
    options::Options,
    recipes::once::Run,
    request::batch::{Batches, Responses, Unbatched, send_eagerly},
    runtime::background::background_runtime,
    shard::{
        epochs::OpenEpochs,
        marker::Marker,
        slot::{Epoch, Slot},
    },
};

/// The former name of [`Options`], from when each backend crate had its own options type.
#[doc(hidden)]
#[deprecated(note = "use `Options`, which all backends share")]
pub type LeaseOptions = Options;

/// The former name of [`LeaseTiming`](backend::LeaseTiming).
#[doc(hidden)]
#[deprecated(note = "use `lock_core::backend::LeaseTiming`")]
pub type Terms = backend::LeaseTiming;

/// The former path of [`Leased`](backend::Leased).
#[doc(hidden)]
#[deprecated(note = "use `lock_core::backend::Leased`")]
pub type Leased<S> = backend::Leased<S>;

#[doc(hidden)]
#[deprecated(note = "use `Responses`")]
pub type Answers<A> = Responses<A>;

#[doc(hidden)]
#[deprecated(note = "use `Unbatched`")]
pub type Alone<'a, R, A> = Unbatched<'a, R, A>;

#[doc(hidden)]
#[deprecated(note = "use `send_eagerly`")]
pub fn sent_at_once<A: Send + 'static>(
    batch: impl Future<Output = Option<Vec<A>>> + Send + 'static,
) -> Responses<A> {
    send_eagerly(batch)
}

/// The former name of [`background_runtime`].
///
/// # Errors
///
/// The same as [`background_runtime`].
#[doc(hidden)]
#[deprecated(note = "use `background_runtime`")]
pub fn present_runtime() -> Result<Handle> {
    background_runtime()
}

impl Options {
    /// Copies every setting except the prefix from `lease`.
    #[doc(hidden)]
    #[deprecated(note = "set these values directly on `Options`")]
    #[must_use]
    pub fn with_lease(self, lease: Options) -> Self {
        lease.with_prefix(self.prefix())
    }
}

impl Error {
    /// Returns `true` if the operation is known to have changed nothing on any server.
    #[doc(hidden)]
    #[deprecated(note = "compare `effect()` with `Effect::None`")]
    #[must_use]
    pub fn has_no_effect(&self) -> bool {
        self.effect() == Effect::None
    }

    #[doc(hidden)]
    #[deprecated(note = "use `no_response`")]
    #[must_use]
    pub fn no_answer(within: Duration) -> Self {
        Self::no_response(within)
    }
}

impl LockHolder {
    #[doc(hidden)]
    #[deprecated(note = "use `placeholder_owner`")]
    #[must_use]
    pub fn nobody(&self) -> String {
        self.placeholder_owner()
    }
}

impl<R: Send + 'static, A: Send + 'static> Batches<R, A> {
    #[doc(hidden)]
    #[deprecated(note = "use `with_max_in_flight`")]
    pub fn with_most_under_way(
        max_in_flight: usize,
        runtime: Handle,
        max_unbatched: usize,
        send: impl Fn(Vec<R>) -> Responses<A> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Self::with_max_in_flight(max_in_flight, runtime, max_unbatched, send)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `submit`")]
    pub async fn ask(
        self: &Arc<Self>,
        key: Option<&str>,
        request: impl FnOnce() -> R,
    ) -> Result<A, Unbatched<'_, R, A>> {
        self.submit(key, request).await
    }
}

impl Claim {
    #[doc(hidden)]
    #[deprecated(note = "use `store_state`")]
    #[must_use]
    pub fn note(&self) -> &AtomicU64 {
        self.store_state()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `may_be_delayed`")]
    #[must_use]
    pub fn may_come_late(&self) -> bool {
        self.may_be_delayed()
    }
}

impl OpenEpochs {
    #[doc(hidden)]
    #[deprecated(note = "use `record`")]
    pub fn note(&self, slot: Slot, marker: Option<&Marker>) {
        self.record(slot, marker)
    }

    /// Forgets the epoch in which the slot was seen open.
    #[doc(hidden)]
    #[deprecated = "use `record(slot, None)`"]
    pub fn forget(&self, slot: Slot) {
        self.record(slot, None);
    }

    /// Updates the cache with a marker, and returns whether the slot is open in a different epoch than `sent`.
    #[doc(hidden)]
    #[deprecated = "use `record`: lock-core retries the acquire when the epoch changes"]
    pub fn learn(&self, slot: Slot, sent: Epoch, marker: Option<&Marker>) -> bool {
        self.record(slot, marker);
        marker.and_then(Marker::open).is_some_and(|epoch| epoch != sent)
    }
}

impl Run {
    /// The former name of [`reject_period_change`](Self::reject_period_change).
    #[doc(hidden)]
    #[deprecated(
        note = "this doesn't stop a failed job from running again; use `start_at_most_once` for that, or \
                         `reject_period_change` to keep the current behavior"
    )]
    #[must_use]
    pub fn at_most_once(self) -> Self {
        self.reject_period_change()
    }
}
