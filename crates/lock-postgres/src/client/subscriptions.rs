//! The `LISTEN` channels of one connection, and who receives their notifications.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

/// Receives the payload of each notification, and `None` when the connection closes.
pub(super) type Subscriber = Arc<dyn Fn(Option<&str>) + Send + Sync>;

/// The channels to which one connection has ever subscribed.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// Never locked while a subscriber runs, because the subscriber's own locks come first.
    channels: Mutex<HashMap<String, Subscription>>,
    /// Locked during `LISTEN` and `UNLISTEN`, so that `channels` changes in the same order as the session.
    pub(super) change: tokio::sync::Mutex<()>,
}

struct Subscription {
    subscriber: Subscriber,
    is_active: bool,
}

impl Subscriptions {
    pub(super) fn activate(&self, channel: &str, subscriber: Subscriber) {
        self.channels.lock().insert(channel.to_owned(), Subscription { subscriber, is_active: true });
    }

    /// The subscriber stays, so that it still learns when the connection closes.
    pub(super) fn deactivate(&self, channel: &str) {
        if let Some(subscription) = self.channels.lock().get_mut(channel) {
            subscription.is_active = false;
        }
    }

    pub(super) fn contains(&self, channel: &str) -> bool {
        self.channels.lock().contains_key(channel)
    }

    pub(super) fn is_active(&self, channel: &str) -> bool {
        self.channels.lock().get(channel).is_some_and(|subscription| subscription.is_active)
    }

    pub(super) fn deliver(&self, channel: &str, payload: &str) {
        let subscriber = self.channels.lock().get(channel).map(|found| Arc::clone(&found.subscriber));
        if let Some(subscriber) = subscriber {
            subscriber(Some(payload));
        }
    }

    pub(super) fn report_closed(&self) {
        let subscribers: Vec<Subscriber> =
            self.channels.lock().values().map(|subscription| Arc::clone(&subscription.subscriber)).collect();
        for subscriber in subscribers {
            subscriber(None);
        }
    }
}
