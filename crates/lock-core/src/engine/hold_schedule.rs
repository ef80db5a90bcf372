//! The holds that have a maximum hold time, in the order of their limits. `max_hold.rs` enforces the limits.

use std::collections::BTreeMap;

use crate::{token::FencingToken, util::clock::BootInstant};

pub(super) struct HoldSchedule<H> {
    /// The holds that have not reached their limit.
    pub(super) running: BTreeMap<Limit, (H, FencingToken)>,
    /// The holds that have reached their limit, and whose claims have not been undone.
    pub(super) expired: BTreeMap<Limit, H>,
    pub(super) next_sequence: u64,
    /// When the background task checks the schedule next. A hold with a later limit doesn't have to wake it.
    pub(super) wake_at: BootInstant,
}

/// When a hold reaches the maximum hold time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Limit {
    pub(super) at: BootInstant,
    pub(super) sequence: u64,
}

impl<H> HoldSchedule<H> {
    pub(super) fn new() -> Self {
        Self {
            running: BTreeMap::new(),
            expired: BTreeMap::new(),
            next_sequence: 0,
            wake_at: BootInstant::NEVER,
        }
    }
}
