//! Tells a waiter that a key may be reserved for it at a majority of the servers.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use lock_core::{
    Result,
    backend::{BootInstant, ReleaseListener},
};
use lock_redis::{LockListener, Subscriber};
use tokio::time;

/// How long after the first notice the notices of the other servers are waited for. All were sent at the same time; a
/// waiter that did not wait would outrun the release at the other servers and be refused.
const OTHERS: Duration = Duration::from_millis(5);

pub(crate) struct MajorityListener<'a>(Vec<LockListener<'a>>);

impl<'a> MajorityListener<'a> {
    pub(crate) fn new(notices: &'a [Subscriber], lock: &str) -> Self {
        Self(notices.iter().map(|notices| notices.listener(lock.to_owned())).collect())
    }

    fn majority(&self) -> usize {
        self.0.len() / 2 + 1
    }
}

impl ReleaseListener for MajorityListener<'_> {
    /// Listens at a majority of the servers, and at the others as soon as they answer. Until then the waiter also
    /// looks; see `next_look`.
    async fn listen(&mut self) -> Result<()> {
        let mut missing = self.majority();
        let mut listening: FuturesUnordered<_> = self.0.iter_mut().map(ReleaseListener::listen).collect();
        let mut outcome = Ok(());
        loop {
            // Once a majority listens, only listeners that are ready at once are added.
            let listens = match missing {
                0 => listening.next().now_or_never().flatten(),
                _ => listening.next().await,
            };
            match listens {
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
        let _ = time::timeout(OTHERS, releases.take(others).count()).await;
    }
}
