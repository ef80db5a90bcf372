//! Waiting for a lock: joining the queues, receiving notifications, and polling. `queue.lua` describes the queues.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use lock_core::{
    Result,
    backend::{BootInstant, ReleaseListener},
};
use lock_redis::{LockListener, Subscriber};
use tokio::time;

/// How long a waiter waits for the other servers' notifications after the first one. The release is sent to all servers
/// concurrently, so an immediate acquire could overtake it on the others and be rejected.
const NOTIFICATION_GRACE: Duration = Duration::from_millis(5);

/// Wakes a waiter when the key may be reserved for it on a majority of the servers.
pub(crate) struct MajorityListener<'a>(Vec<LockListener<'a>>);

impl<'a> MajorityListener<'a> {
    pub(crate) fn new(subscribers: &'a [Subscriber], lock: &str) -> Self {
        Self(subscribers.iter().map(|subscriber| subscriber.listener(lock.to_owned())).collect())
    }

    fn majority(&self) -> usize {
        self.0.len() / 2 + 1
    }
}

impl ReleaseListener for MajorityListener<'_> {
    /// Subscribes on a majority of the servers, and on the others as soon as they respond. Until then, the waiter also
    /// polls; see `next_poll_in`.
    async fn listen(&mut self) -> Result<()> {
        let mut missing = self.majority();
        let mut subscriptions: FuturesUnordered<_> = self.0.iter_mut().map(ReleaseListener::listen).collect();
        let mut outcome = Ok(());
        loop {
            // After a majority, only add the subscriptions that are ready immediately.
            let result = match missing {
                0 => subscriptions.next().now_or_never().flatten(),
                _ => subscriptions.next().await,
            };
            match result {
                Some(Ok(())) => missing = missing.saturating_sub(1),
                Some(Err(error)) => outcome = Err(error),
                None if missing == 0 => return Ok(()),
                None => return outcome,
            }
        }
    }

    fn has_listened_since(&self, sent: BootInstant) -> bool {
        self.0.iter().filter(|listener| listener.has_listened_since(sent)).count() >= self.majority()
    }

    async fn released(&mut self) {
        let others = self.majority() - 1;
        let mut releases: FuturesUnordered<_> = self.0.iter_mut().map(ReleaseListener::released).collect();
        releases.next().await;
        let _ = time::timeout(NOTIFICATION_GRACE, releases.take(others).count()).await;
    }
}
