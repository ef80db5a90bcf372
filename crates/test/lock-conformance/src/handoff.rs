//! Distinguishes a waiter that was overtaken from one that stalled and lost its turn.

use std::{
    fmt,
    time::{Duration, Instant},
};

use test_cluster::timing::TIMED_OUT;

use crate::AnyFixture;

/// The shortest time for which any backend offers a free permit to the first waiter.
const PERMIT_OFFER: Duration = Duration::from_secs(1);

/// Times a handoff. Start it just before the release, and include it in the message of an assertion about the order of
/// waiters.
///
/// The assertion fails whenever a waiter is overtaken. If the waiter had time to lose its turn, the message marks the
/// failure as a timeout, so that it can be retried on a slow machine.
pub(crate) struct Handoff {
    /// How long the first waiter has to respond. It doesn't depend on the time scale.
    limit: Option<Duration>,
    started: Instant,
}

impl Handoff {
    pub(crate) fn of_lock(fx: &AnyFixture) -> Self {
        Self { limit: fx.reservation, started: Instant::now() }
    }

    pub(crate) fn of_permit() -> Self {
        Self { limit: Some(PERMIT_OFFER), started: Instant::now() }
    }
}

impl fmt::Display for Handoff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let took: Duration = self.started.elapsed();
        if self.limit.is_some_and(|limit| took >= limit) {
            write!(f, "{TIMED_OUT} ")?;
        }
        write!(f, "the handoff took {took:?}")
    }
}
