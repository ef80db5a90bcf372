//! A wrapper that sees each attempt on a key. An observer only sees the application's calls.

use lock_local::lock_core::{
    Key, LockGuard, Result,
    backend::{Backend, PermitQueue, RetryPolicy, WaitingBackend},
    inspect::Capabilities,
};

use super::*;

/// Returns a locker that calls `before_attempt` before it passes an attempt to `locks`.
pub(crate) fn spy_on(locks: AnyLocker, before_attempt: impl Fn() + Send + Sync + 'static) -> AnyLocker {
    Locker::new(Spy { locks, before_attempt: Box::new(before_attempt) }).into()
}

struct Spy {
    locks: AnyLocker,
    before_attempt: Box<dyn Fn() + Send + Sync>,
}

impl Backend for Spy {
    fn capabilities(&self) -> Capabilities {
        self.locks.capabilities()
    }

    async fn try_lock(&self, key: Key) -> Result<Option<LockGuard>> {
        (self.before_attempt)();
        self.locks.backend().try_lock(key).await
    }

    async fn close(&self) {
        self.locks.close().await;
    }

    fn permit_queue(&self) -> Option<&dyn PermitQueue> {
        self.locks.backend().permit_queue()
    }

    fn retry_policy(&self) -> &RetryPolicy {
        self.locks.backend().retry_policy()
    }
}

impl WaitingBackend for Spy {
    async fn lock(&self, key: Key) -> Result<LockGuard> {
        (self.before_attempt)();
        self.locks.backend().lock(key).await
    }
}
