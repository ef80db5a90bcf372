//! A `LISTEN` channel on a locker's main connection.
//!
//! PostgreSQL wakes every listening session of a database for each notification, whatever its channel. So a channel is
//! only subscribed while a waiter has an [`Interest`] in it, and for a short time afterward.
//!
//! Behind a pooler, `LISTEN` would stay on a connection that other clients use next. Waiters poll there instead.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use lock_core::{
    Result,
    backend::{SharedAttempt, with_timeout},
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time};

use crate::{
    client::{Server, connection::Connection, subscriptions::Subscriber},
    error,
    protocol::statements::listen_sql,
};

/// How often a waiter checks its key if no notification will wake it.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(60);

/// How long an unused channel stays subscribed at least, which saves the next waiter two requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Channel {
    server: Arc<Server>,
    demand: Arc<Demand>,
    subscribe_attempt: SharedAttempt<()>,
}

impl Channel {
    /// Does not subscribe yet.
    pub(crate) fn new(server: &Arc<Server>, name: String) -> Self {
        let subscribe_attempt = SharedAttempt::new(server.connections.runtimes.background().clone());
        let usage = Mutex::new(Usage { interests: 0, last_used: Instant::now() });
        let demand = Arc::new(Demand { channel: name, usage, skip_timeout: Notify::new() });
        Self { server: Arc::clone(server), demand, subscribe_attempt }
    }

    pub(crate) fn name(&self) -> &str {
        &self.demand.channel
    }

    /// Create the interest before you call [`is_listening`](Self::is_listening), so that its result stays true.
    pub(crate) fn interest(&self) -> Interest {
        self.demand.usage.lock().interests += 1;
        Interest(Arc::clone(&self.demand))
    }

    pub(crate) fn is_listening(&self) -> bool {
        self.server.connections.current_main().is_some_and(|main| main.subscriptions().is_active(self.name()))
    }

    /// Returns whether the current session has ever subscribed, so that other clients consider its waiters alive.
    pub(crate) fn is_alive(&self) -> bool {
        self.server.connections.current_main().is_some_and(|main| main.subscriptions().contains(self.name()))
    }

    /// Subscribes the main connection, unless it goes through a pooler. `receive` then gets the payload of each
    /// notification, and `None` when the connection closes.
    ///
    /// A slow attempt fails after [`POLL_INTERVAL`], and continues in the background while the caller polls.
    pub(crate) async fn subscribe<R: Send + Sync + 'static>(
        &self,
        receiver: &Arc<R>,
        receive: fn(&R, Option<&str>),
    ) -> Result<()> {
        let is_done =
            |main: &Connection, name: &str| main.subscriptions().is_active(name) || !main.owns_session;
        let current =
            || self.server.connections.current_main().filter(|main| is_done(main, self.name())).map(drop);
        let attempt = || {
            let server = Arc::clone(&self.server);
            let demand = Arc::clone(&self.demand);
            let receiver = Arc::downgrade(receiver);
            let subscriber = move |payload: Option<&str>| {
                receiver.upgrade().map_or((), |receiver| receive(&receiver, payload))
            };
            async move {
                let main: Arc<Connection> = server.connections.main().await?;
                if is_done(&main, &demand.channel) {
                    return Ok(());
                }
                let timeout = server.request_timeout();
                let request = async { Ok(listen(&main, &demand.channel, Arc::new(subscriber)).await) };
                let response = with_timeout(timeout, request).await;
                // A request that has timed out can still be executed.
                if !matches!(response, Ok(Err(_))) {
                    tokio::spawn(demand.unsubscribe_when_idle(Arc::downgrade(&main), timeout));
                }
                response?.map_err(|error| error::request_error(error, server.name()))
            }
        };
        with_timeout(POLL_INTERVAL, self.subscribe_attempt.run(current, attempt)).await
    }

    /// Unsubscribes in the background without waiting for the [`IDLE_TIMEOUT`], unless there is an [`Interest`].
    pub(crate) fn unsubscribe_if_unused(&self) {
        self.demand.skip_timeout.notify_one();
    }
}

async fn listen(
    connection: &Connection,
    channel: &str,
    subscriber: Subscriber,
) -> Result<(), tokio_postgres::Error> {
    let subscriptions = connection.subscriptions();
    let _change = subscriptions.change.lock().await;
    let sql = if subscriptions.contains(channel) { format!("LISTEN {channel}") } else { listen_sql(channel) };
    connection.execute(&sql).await?;
    subscriptions.activate(channel, subscriber);
    Ok(())
}

/// Prevents a channel from being unsubscribed.
pub(crate) struct Interest(Arc<Demand>);

impl Drop for Interest {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.interests -= 1;
        usage.last_used = Instant::now();
    }
}

/// Tracks whether any waiter needs a channel.
struct Demand {
    channel: String,
    usage: Mutex<Usage>,
    skip_timeout: Notify,
}

struct Usage {
    interests: usize,
    last_used: Instant,
}

impl Demand {
    async fn unsubscribe_when_idle(self: Arc<Self>, connection: Weak<Connection>, timeout: Duration) {
        loop {
            let is_urgent = time::timeout(IDLE_TIMEOUT / 2, self.skip_timeout.notified()).await.is_ok();
            let Some(connection) = connection.upgrade().filter(|connection| connection.is_usable()) else {
                return;
            };
            let subscriptions = connection.subscriptions();
            let _change = subscriptions.change.lock().await;
            {
                let usage = self.usage.lock();
                if usage.interests > 0 || !is_urgent && usage.last_used.elapsed() < IDLE_TIMEOUT {
                    continue;
                }
                subscriptions.deactivate(&self.channel);
            }
            let response =
                time::timeout(timeout, connection.execute(&format!("UNLISTEN {}", self.channel))).await;
            // After a timeout, the server still executes the request, and does so before any later `LISTEN`.
            if !matches!(response, Ok(Err(_))) {
                return;
            }
        }
    }
}
