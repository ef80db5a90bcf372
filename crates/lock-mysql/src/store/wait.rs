//! Decides when a waiter joins a queue, and how often the first waiters poll.

use std::time::Duration;

use lock_core::backend::Claim;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::protocol::row::MAX_POLL_DELAY;

/// How many permits of a semaphore a waiter queues for from the start.
const QUEUED_PERMITS: usize = 2;

/// The longest time for which it only watches one of the other permits.
const MAX_WATCH_TIME: Duration = Duration::from_secs(8);

/// With jitter, this is as often as `lock-core` lets a waiter poll.
const MIN_POLL_DELAY: Duration = Duration::from_millis(45);

/// The first waiters of a locker slow down if it would otherwise poll more often than this, for all keys together.
const POLL_SPACING: Duration = Duration::from_millis(2);

/// Returns whether `claim` joins its key's queue, instead of only taking the key if it is available.
///
/// If one locker were first in the queues of all permits, they would all be reserved for it, and could only be handed
/// out one per poll. So it joins most of those queues after a random time, which still keeps it from starving.
pub(super) fn joins_queue(claim: &Claim) -> bool {
    let is_watched = claim.key().permit().is_some_and(|(_, index)| index >= QUEUED_PERMITS);
    let watch_time =
        || MAX_WATCH_TIME / 256 * u32::from_str_radix(&claim.owner().hex()[28..30], 16).unwrap_or(0);
    claim.waits() && (!is_watched || claim.started().since(claim.begun()) >= watch_time())
}

/// Keeps a locker that waits for many keys from polling all of them quickly.
pub(super) struct PollRate {
    /// When the polls so far would end if they were evenly spaced.
    busy_until: Mutex<Instant>,
}

impl PollRate {
    pub(super) fn new() -> Self {
        Self { busy_until: Mutex::new(Instant::now()) }
    }

    /// Counts a poll, and returns the delay for a waiter at the front of its queue.
    pub(super) fn short_delay(&self) -> Duration {
        let (mut busy_until, now) = (self.busy_until.lock(), Instant::now());
        *busy_until = (*busy_until + POLL_SPACING).clamp(now, now + MAX_POLL_DELAY);
        (*busy_until - now).max(MIN_POLL_DELAY)
    }
}
