//! Limits the requests that a locker has in flight, because each of them needs its own connection.

use std::{pin::pin, time::Duration};

use lock_core::{Error, Result};
use tokio::{sync::Semaphore, time};

/// The maximum number of requests of each [`Purpose`].
pub(super) const MAX_REQUESTS: usize = 64;

/// The maximum number of renewal requests that stay in flight after their timeout.
const MAX_LATE: usize = 2 * MAX_REQUESTS;

/// Renewals have their own limit, so they never queue behind other requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Renewal,
    Other,
}

pub(super) struct Limits {
    renewals: Semaphore,
    late_renewals: Semaphore,
    others: Semaphore,
    request_timeout: Duration,
}

impl Limits {
    pub(super) fn new(request_timeout: Duration) -> Self {
        Self {
            renewals: Semaphore::new(MAX_REQUESTS),
            late_renewals: Semaphore::new(MAX_LATE),
            others: Semaphore::new(MAX_REQUESTS),
            request_timeout,
        }
    }

    /// Runs `request` as soon as the limit for its `purpose` allows it.
    pub(super) async fn run<T>(
        &self,
        purpose: Purpose,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut request = pin!(request);
        if purpose == Purpose::Other {
            let _permit = self.others.acquire().await.expect("the semaphore is never closed");
            return request.await;
        }
        let permit = self.renewals.acquire().await.expect("the semaphore is never closed");
        if let Ok(response) = time::timeout(self.request_timeout, &mut request).await {
            return response;
        }
        // The connection may be dead, so this request must not keep its own retry waiting.
        drop(permit);
        let _permit =
            self.late_renewals.try_acquire().map_err(|_| Error::no_response(self.request_timeout))?;
        request.await
    }
}

#[cfg(test)]
mod tests {
    use std::{future, sync::Arc};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unanswered_requests_are_limited_and_block_no_renewal() {
        let limits = Arc::new(Limits::new(Duration::from_secs(1)));
        let connections = Arc::new(());
        for purpose in [Purpose::Other, Purpose::Renewal].repeat(1000) {
            let (limits, connections) = (Arc::clone(&limits), Arc::downgrade(&connections));
            let request = async move {
                let _connection = connections.upgrade();
                future::pending::<Result<()>>().await
            };
            tokio::spawn(async move { limits.run(purpose, request).await });
        }
        time::sleep(Duration::from_secs(60)).await; // why: paused time, in which every renewal times out
        assert_eq!(Arc::strong_count(&connections) - 1, MAX_REQUESTS + MAX_LATE);
        let renewal = limits.run(Purpose::Renewal, async { Ok(()) });
        assert!(time::timeout(Duration::ZERO, renewal).await.is_ok());
    }
}
