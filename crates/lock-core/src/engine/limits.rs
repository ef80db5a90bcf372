//! The limits on the requests that one locker has in flight.
//!
//! Renewals share connections and servers with all other requests. Without a limit, enough callers could keep a renewal
//! queued until its lease expires. Each kind of request has its own limit, so that a flood of one kind doesn't stop the
//! others.

use std::{sync::Arc, time::Duration};

use tokio::{runtime::Handle, sync::Semaphore};

use crate::{
    claim::Mode,
    error::Result,
    key::Key,
    request::admission::Admission,
    util::{clock::BootInstant, expiring_map::ExpiringMap},
};

pub(crate) struct Limits {
    /// Acquires that don't wait for the key, searches for a permit, and reads of a run history.
    pub(crate) attempts: Arc<Admission>,
    /// Acquires that wait for the key.
    pub(crate) waiters: Arc<Admission>,
    /// Releases, and the other requests of guards.
    pub(crate) holders: Arc<Admission>,
    /// Requests that list or break locks.
    pub(crate) inspections: Arc<Admission>,
    /// Undos of acquires and releases that failed or were cancelled.
    pub(super) abandoned_attempts: Semaphore,
    /// Undos of dropped guards.
    pub(super) dropped_guards: Semaphore,
    /// The keys that attempts have recently found held while others were queued, and whether those were readers.
    held_keys: ExpiringMap<(Key, bool), ()>,
    request_timeout: Duration,
}

impl Limits {
    pub(super) fn new(max_in_flight: usize, request_timeout: Duration, runtime: &Handle) -> Self {
        // An acquire can take two requests.
        let admission = || Admission::new(max_in_flight, 2 * request_timeout, runtime);
        Self {
            attempts: admission(),
            waiters: admission(),
            holders: admission(),
            inspections: admission(),
            abandoned_attempts: Semaphore::new(max_in_flight),
            dropped_guards: Semaphore::new(max_in_flight),
            held_keys: ExpiringMap::default(),
            request_timeout,
        }
    }

    /// Returns the `result` of an attempt. If that was never admitted, but another attempt found its key held in the
    /// meantime, returns `None` instead of the error. A burst on one key then isn't reported as an outage.
    pub(crate) fn share_refusal<T>(
        &self,
        key: &Key,
        mode: Mode,
        result: Result<Option<T>>,
    ) -> Result<Option<T>> {
        let entry = || (key.clone(), mode == Mode::Shared);
        match result {
            Ok(None) if self.attempts.has_queue() => {
                // An attempt is queued for two request timeouts, so it never sees a refusal from before it started.
                self.held_keys.insert(entry(), (), BootInstant::now().after(self.request_timeout));
                Ok(None)
            }
            Err(error) if error.is_overload() && self.held_keys.contains_unexpired(&entry()) => Ok(None),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_over_the_limit_share_the_refusals_for_their_key_and_mode() {
        let timeout = Duration::from_secs(60);
        let limits = Limits::new(1, timeout, &Handle::current());
        let attempt = async |(key, mode)| {
            let request = async {
                let admitted = limits.attempts.admit_soon().await?;
                time::sleep(timeout * 3 / 4).await; // why: paused time, which models a round trip
                admitted.record_response();
                Ok(None::<()>)
            };
            limits.share_refusal(&Key::new(key).unwrap(), mode, request.await).is_ok()
        };
        let burst =
            [("a", Mode::Exclusive); 5].into_iter().chain([("a", Mode::Shared), ("b", Mode::Exclusive)]);
        assert_eq!(join_all(burst.map(attempt)).await, [true, true, true, true, true, false, false]);
    }
}
