//! Waiting for a lock: joining the queues, receiving notifications, and polling. `queue.lua` describes the queues.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use lock_core::{
    Key, Result,
    backend::{BootInstant, Claim, Mode, ReleaseListener, WaitingStore},
};
use lock_redis_common::{LockListener, RESERVATION, Subscriber};
use tokio::time;

use crate::{
    protocol::args::OnBusy,
    store::{RedlockStore, claim_state::QueuePosition, tally::Tally},
};

/// How long a waiter waits for the other servers' notifications after the first one. The release is sent to all servers
/// concurrently, so an immediate acquire could overtake it on the others and be rejected.
const NOTIFICATION_GRACE: Duration = Duration::from_millis(5);

impl RedlockStore {
    /// Decides whether a claim joins the queues if the key is busy.
    ///
    /// A queued claim keeps its ticket, and stays notifiable if it ever was. A locker's first waiter doesn't join,
    /// because the locker hasn't subscribed yet. It retries soon.
    pub(super) fn on_busy(&self, claim: &Claim) -> OnBusy {
        if !claim.waits() {
            return OnBusy::GiveUp;
        }
        let position = QueuePosition::of(claim);
        let is_subscribed = self.is_subscribed();
        if !is_subscribed && position.is_none() && self.count_subscribers(false) == 0 {
            return OnBusy::GiveUp;
        }
        let can_notify = is_subscribed && self.servers.voters.iter().all(|voter| voter.may_publish());
        let is_notifiable = can_notify || position.is_some_and(|position| position.is_notifiable);
        OnBusy::Wait { ticket: position.map(|position| position.ticket), is_notifiable }
    }

    /// Returns how long a queued waiter sleeps unless it is notified. Its acquire started at `sent`.
    pub(super) fn next_poll_in(
        &self,
        claim: &Claim,
        tally: &Tally,
        is_notifiable: bool,
        sent: BootInstant,
    ) -> Duration {
        let free_in = tally.free_in().unwrap_or(RESERVATION);
        if !is_notifiable || !self.is_subscribed() {
            // A waiter that gets no notifications must poll before its reservation expires.
            free_in.min(RESERVATION / 3)
        } else if tally.is_queued_everywhere()
            && self.subscribers.iter().all(|subscriber| subscriber.is_connected_since(sent))
        {
            free_in
        } else {
            // A server only notifies a waiter that is both queued and subscribed there. Those two majorities may share
            // just one server, which the release may not reach. Polling also detects a server that has come back
            // without its data, and starts its recovery.
            free_in.min(claim.ttl() / 10)
        }
    }

    /// Returns whether this locker is currently subscribed on a majority of the servers.
    fn is_subscribed(&self) -> bool {
        self.count_subscribers(true) >= self.servers.majority()
    }

    fn count_subscribers(&self, connected: bool) -> usize {
        self.subscribers.iter().filter(|subscriber| subscriber.is_connected() == Some(connected)).count()
    }
}

impl WaitingStore for RedlockStore {
    fn listener(&self, key: &Key, _: Mode) -> impl ReleaseListener {
        MajorityListener::new(&self.subscribers, self.names(key).lock())
    }
}

/// Wakes a waiter when the key may be reserved for it on a majority of the servers.
struct MajorityListener<'a>(Vec<LockListener<'a>>);

impl<'a> MajorityListener<'a> {
    fn new(subscribers: &'a [Subscriber], lock: &str) -> Self {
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
