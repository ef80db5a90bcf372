//! Tracks whether the tables have to be checked before the next request.

use std::time::Duration;

use lock_core::backend::BootInstant;

/// What a locker knows about its tables.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TableState {
    /// No check has succeeded, so no request has been sent.
    #[default]
    Unchecked,
    Present,
    /// Every request since this instant has found no table. It may still be restored.
    MissingSince(BootInstant),
    /// The table was missing until all of our leases in it had expired, so the next request creates it.
    Gone,
}

impl TableState {
    pub(super) fn needs_check(self) -> bool {
        matches!(self, Self::Unchecked | Self::Gone)
    }

    /// Records whether a request has failed because the table is missing.
    pub(super) fn record_request(&mut self, is_missing: bool, ttl: Duration) {
        *self = match *self {
            Self::Present if is_missing => Self::MissingSince(BootInstant::now()),
            Self::MissingSince(_) if !is_missing => Self::Present,
            Self::MissingSince(since) if BootInstant::now().since(since) >= ttl => Self::Gone,
            unchanged => unchanged,
        };
    }
}
