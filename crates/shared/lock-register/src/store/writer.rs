//! The state that keeps the concurrent writes of one holder from rejecting each other (see `renew.rs`).

use std::sync::{Arc, atomic::AtomicU64};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{register::Register, store::observation::Observation};

/// What the concurrent writes of one holder share.
pub(super) struct Writer<R: Register> {
    /// The record to replace next, or `None` if a write may have replaced the last known one.
    pub(super) base: Mutex<Option<Arc<Observation<R>>>>,
    pub(super) has_base: Notify,
    /// The number of renewals that have started.
    pub(super) renewals: AtomicU64,
}

impl<R: Register> Writer<R> {
    /// Sets the record to replace next, which must show this holder.
    pub(super) fn set_base(&self, record: Arc<Observation<R>>) {
        *self.base.lock() = Some(record);
        self.has_base.notify_waiters();
    }
}
