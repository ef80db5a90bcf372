//! Limits the number of requests that the waiters of one locker have in flight.
//!
//! Renewals share a connection with these requests, and servers process a connection's requests in order. Without a
//! limit, enough waiters could keep a renewal queued until the lease expires.
//!
//! A caller waits for a permit for as long as the requests ahead of it get responses. If a whole request timeout passes
//! without one, either the server is unreachable or the permits belong to futures that are no longer polled. The caller
//! then replaces all permits with a new set, so that such futures cannot block the locker forever. Callers that find no
//! permit in the new set fail as if their request had timed out.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::{
    error::Result,
    util::{mutex::Mutex, runtime::with_checked_timeout},
};

pub(crate) struct Admission {
    max_in_flight: usize,
    request_timeout: Duration,
    current: Mutex<Arc<PermitSet>>,
}

struct PermitSet {
    free: Semaphore,
    /// The number of requests with a permit of this set that got a response.
    responses: AtomicUsize,
}

/// Allows one request to be in flight until this value is dropped.
pub(crate) struct Admitted(Arc<PermitSet>);

impl Admission {
    pub(crate) fn new(max_in_flight: usize, request_timeout: Duration) -> Self {
        Self { max_in_flight, request_timeout, current: Mutex::new(PermitSet::new(max_in_flight)) }
    }

    /// Waits until a request may be sent.
    pub(crate) async fn admit(&self) -> Result<Admitted> {
        match self.try_admit() {
            Ok(admitted) => Ok(admitted),
            // Boxed because this is rare, and the timer would enlarge the future of every acquire.
            Err(exhausted) => Box::pin(self.wait(exhausted)).await,
        }
    }

    /// Takes a permit, or else returns the set to wait on.
    fn try_admit(&self) -> Result<Admitted, Arc<PermitSet>> {
        let set = Arc::clone(&self.current.lock());
        if set.free.try_acquire().map(SemaphorePermit::forget).is_ok() { Ok(Admitted(set)) } else { Err(set) }
    }

    async fn wait(&self, set: Arc<PermitSet>) -> Result<Admitted> {
        let mut acquire = pin!(set.free.acquire().map(|permit| {
            permit.expect("the semaphore is never closed").forget();
            Ok(Admitted(Arc::clone(&set)))
        }));
        let error = loop {
            let responses = set.responses.load(Ordering::Relaxed);
            match with_checked_timeout(self.request_timeout, acquire.as_mut()).await {
                Ok(admitted) => return Ok(admitted),
                Err(error) if set.responses.load(Ordering::Relaxed) == responses => break error,
                Err(_) => {}
            }
        };
        self.replace(&set);
        self.try_admit().map_err(|_| error.without_effect())
    }

    /// Replaces `stalled` with a new set, unless another caller has already done so.
    fn replace(&self, stalled: &Arc<PermitSet>) {
        let mut current = self.current.lock();
        if Arc::ptr_eq(&current, stalled) {
            *current = PermitSet::new(self.max_in_flight);
        }
    }
}

impl PermitSet {
    fn new(size: usize) -> Arc<Self> {
        Arc::new(Self { free: Semaphore::new(size), responses: AtomicUsize::new(0) })
    }
}

impl Admitted {
    /// Records that the server responded to the request.
    pub(crate) fn record_response(&self) {
        self.0.responses.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.0.free.add_permits(1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn callers_keep_waiting_while_the_server_responds() {
        let admission = Admission::new(1, TIMEOUT);
        let request = async |_| {
            let admitted = admission.admit().await.expect("the server responds");
            time::sleep(TIMEOUT / 3).await; // why: paused time, which models a round trip
            admitted.record_response();
        };
        join_all((0..20).map(request)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_permit_that_is_never_returned_is_replaced() -> Result<()> {
        let admission = Admission::new(1, TIMEOUT);
        let _stalled = admission.admit().await?;
        let (first, second) = tokio::join!(admission.admit(), admission.admit());
        assert_ne!(first.is_ok(), second.is_ok(), "one caller gets the new permit, and the other times out");
        Ok(())
    }
}
