//! How the waiters of one locker appear in a queue, and how they are notified.

use std::{sync::Arc, time::Duration};

use lock_redis_common::{HandOn, Names, Node, Subscriber, Target};
use tokio::runtime::Handle;

use crate::protocol::scripts::RESERVE_NEXT;

/// What follows the owner ID of a waiter that receives no notifications.
pub(crate) const POLLING_SUFFIX: &str = "?";

/// The channel for either the writers or the readers of a locker. They can't share one, because a notification only
/// names the key, and a reader and a writer may both be waiting for it.
pub(crate) struct Waiters {
    pub(crate) subscriber: Subscriber,
    /// What follows a waiter's owner ID in the queue, so that the server can notify it; see `queue.lua`.
    pub(crate) subscriber_suffix: String,
}

impl Waiters {
    /// The connection is only opened for the first waiter.
    pub(crate) fn new(
        target: &Arc<Target>,
        node: &Node,
        channel: String,
        request_timeout: Duration,
        runtime: &Handle,
    ) -> Self {
        // Servers of a cluster count only their own listeners, and a waiter may listen at another server.
        let subscriber_suffix =
            format!("{}{channel}", if target.is_one_server() { "!" } else { POLLING_SUFFIX });
        Self {
            subscriber: Subscriber::new(Arc::clone(target), channel, request_timeout, runtime)
                .with_delivery_check(node),
            subscriber_suffix,
        }
    }

    pub(crate) fn channel(&self) -> &str {
        &self.subscriber_suffix[1..]
    }
}

/// Reserves keys for waiters on behalf of [`Reservations`](lock_redis_common::Reservations).
pub(crate) struct Queues(pub(crate) Arc<Node>);

impl HandOn for Queues {
    async fn hand_on(&self, names: &Names) -> bool {
        let response = self.0.run::<bool>(&RESERVE_NEXT, &[names.lock(), names.queue()], &[]).await;
        response.is_ok_and(|response| response.value)
    }
}
