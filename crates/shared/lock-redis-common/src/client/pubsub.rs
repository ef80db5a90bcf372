//! Notifies a locker's waiters when a key is reserved for them. All waiters share one pub/sub connection.

use std::{
    collections::HashMap,
    convert::Infallible,
    fmt,
    future::pending,
    mem,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::StreamExt;
use lock_core::{
    Error, FencingToken, Result,
    backend::{BootInstant, OwnerId, ReleaseListener, SharedAttempt, with_step_timeout},
};
use parking_lot::Mutex;
use redis::aio::PubSub;
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc},
    time::{self, Instant},
};

use crate::{
    client::{
        Node, SharedNode,
        mailbox::{Mailbox, Mailboxes},
    },
    config::Target,
    error,
};

/// Delivers release notifications to listeners. The connection is opened for the first waiter and closed with the
/// locker.
pub struct Subscriber {
    shared: Arc<Shared>,
    connecting: SharedAttempt<Subscription>,
}

struct Shared {
    target: Arc<Target>,
    request_timeout: Duration,
    /// The channel of this locker. A notification is `<lock>` if the waiter should try again,
    /// `<owner ID>:<token> <lock>` if a release has granted it the lock, or a message for a mailbox.
    channel: String,
    subscription: Mutex<Option<Subscription>>,
    /// When the last connection was opened. Earlier notifications are lost.
    opened: Mutex<Option<BootInstant>>,
    /// When and why the last attempt to connect failed, if it did.
    last_failure: Mutex<Option<(Instant, Error)>>,
    registry: Mutex<Registry>,
    mailboxes: Mutex<Mailboxes>,
    /// Publishes the messages with which [`undelivered`] tests a subscription.
    publisher: OnceLock<Weak<SharedNode>>,
    /// Whether a message has arrived since the last such test.
    has_received: AtomicBool,
}

/// The listener for each lock, and the notifications that arrived without one.
#[derive(Default)]
struct Registry {
    listeners: HashMap<String, Arc<Signal>>,
    /// Notifications that arrived before their waiter started listening, because it was next in the queue right away.
    /// If the waiter is gone, its notification stays until many newer ones have displaced it.
    early: HashMap<String, Option<Grant>>,
    older_early: HashMap<String, Option<Grant>>,
}

/// The claim to which a release has granted a lock, and its token.
type Grant = (OwnerId, FencingToken);

/// Wakes the listener for one lock.
#[derive(Default)]
struct Signal {
    notified: Notify,
    /// The grant in the last notification. If it is overwritten, the waiter finds it by sending its acquire again.
    grant: Mutex<Option<Grant>>,
}

impl Signal {
    fn send(&self, grant: Option<Grant>) {
        *self.grant.lock() = grant;
        self.notified.notify_one();
    }
}

/// Parses `<owner ID>:<token>`.
fn parse_grant(text: &str) -> Option<Grant> {
    let (owner, token) = text.split_once(':')?;
    Some((OwnerId::parse(owner)?, FencingToken::new(token.parse().ok()?)))
}

/// After a failed attempt to connect, callers get the same error for this long.
const ERROR_CACHE_TIME: Duration = Duration::from_secs(1);

/// The minimum time between two connections. A closed connection wakes all waiters, which immediately open the next.
const RESUBSCRIBE_INTERVAL: Duration = Duration::from_millis(250);

/// The number of early notifications that are always retained. At most twice as many are stored.
const EARLY_CAPACITY: usize = 512;

/// A handle to the task that owns the connection. The channel closes when the connection does, and the task exits when
/// all handles are dropped.
type Subscription = mpsc::UnboundedSender<Infallible>;

/// Is notified when a lock is reserved for a waiter. Each lock has one listener at a time.
pub struct LockListener<'a> {
    subscriber: &'a Subscriber,
    lock: String,
    registration: Option<Registration>,
}

struct Registration {
    shared: Arc<Shared>,
    subscription: Subscription,
    lock: String,
    signal: Arc<Signal>,
}

impl Registry {
    fn store_early(&mut self, lock: &str, grant: Option<Grant>) {
        if self.early.len() == EARLY_CAPACITY {
            self.older_early = mem::take(&mut self.early);
        }
        self.early.insert(lock.to_owned(), grant);
    }

    /// Removes and returns the last early notification for `lock`.
    fn take_early(&mut self, lock: &str) -> Option<Option<Grant>> {
        self.early.remove(lock).or(self.older_early.remove(lock))
    }
}

impl Subscriber {
    /// Prepares to receive notifications from `target` on `channel`. The connection is opened later, in
    /// `runtime`.
    #[must_use]
    pub fn new(target: Arc<Target>, channel: String, request_timeout: Duration, runtime: &Handle) -> Self {
        let (subscription, opened, last_failure, registry, mailboxes) = Default::default();
        let shared = Shared {
            target,
            request_timeout,
            channel,
            subscription,
            opened,
            last_failure,
            registry,
            mailboxes,
            publisher: OnceLock::new(),
            has_received: AtomicBool::new(false),
        };
        Self { shared: Arc::new(shared), connecting: SharedAttempt::new(runtime.clone()) }
    }

    /// On Redis Cluster, replaces the connection if it stops delivering what `node` publishes. A server that has left
    /// the cluster still accepts subscriptions.
    #[must_use]
    pub fn with_delivery_check(self, node: &Node) -> Self {
        if self.shared.target.is_cluster() {
            self.shared.publisher.get_or_init(|| Arc::downgrade(&node.shared));
        }
        self
    }

    /// Returns whether the connection is open. Returns `None` if it hasn't been needed yet, or if it was closed and no
    /// attempt to reopen it has failed.
    #[must_use]
    pub fn is_connected(&self) -> Option<bool> {
        let connected = self.shared.current().is_some();
        (connected || self.shared.last_failure.lock().is_some()).then_some(connected)
    }

    /// Returns whether the connection has been open all the time since `then`.
    #[must_use]
    pub fn is_connected_since(&self, then: BootInstant) -> bool {
        self.shared.current().is_some() && self.shared.opened.lock().is_some_and(|opened| opened < then)
    }

    /// Creates a listener that is not listening yet.
    #[must_use]
    pub fn listener(&self, lock: String) -> LockListener<'_> {
        LockListener { subscriber: self, lock, registration: None }
    }

    /// Creates a mailbox with a new address, without connecting.
    #[must_use]
    pub fn mailbox(&self) -> Mailbox<'_> {
        Mailbox::new(&self.shared.mailboxes)
    }

    /// Opens the connection, unless it is already open.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, or if the user isn't allowed to subscribe.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect(&self) -> Result<()> {
        self.connected().await.map(drop)
    }

    async fn connected(&self) -> Result<Subscription> {
        if let Some(current) = self.shared.current() {
            return Ok(current);
        }
        let shared = Arc::clone(&self.shared);
        // Waiters without a subscription poll often, and shouldn't try to connect every time.
        if let Some((at, error)) = &*shared.last_failure.lock()
            && at.elapsed() < shared.request_timeout.min(ERROR_CACHE_TIME)
        {
            return Err(error.clone());
        }
        let connect = async move {
            let connected = Arc::clone(&shared).connect().await;
            *shared.last_failure.lock() =
                connected.as_ref().err().map(|error| (Instant::now(), error.clone()));
            connected
        };
        self.connecting.run(|| self.shared.current(), || connect).await
    }
}

impl Shared {
    fn current(&self) -> Option<Subscription> {
        self.subscription.lock().clone().filter(|subscription| !subscription.is_closed())
    }

    async fn connect(self: Arc<Self>) -> Result<Subscription> {
        let age = self.opened.lock().map(|opened| BootInstant::now().since(opened));
        let interval = RESUBSCRIBE_INTERVAL.min(self.request_timeout / 4);
        if let Some(pause) = age.and_then(|age| interval.checked_sub(age)) {
            time::sleep(pause).await;
        }
        let server = self.target.server();
        let since = Instant::now();
        let mut switched = self.target.watch_switches();
        let limit = self.target.connect_timeout(self.request_timeout);
        let subscribe = |target: Target| {
            let (shared, server) = (&*self, &*server);
            async move {
                let subscribed = with_step_timeout(
                    limit,
                    target.subscribe(&shared.channel, shared.request_timeout, age.is_some()),
                )
                .await;
                subscribed
                    .ok_or_else(|| Error::no_response(limit))?
                    .map_err(|error| error::connect_error(error, server))
            }
        };
        let (connection, _) = self.target.log_in(self.request_timeout, subscribe).await?;
        let (subscription, receiver) = mpsc::unbounded_channel();
        // This code runs in the locker's runtime, and so does the spawned task. The task exits when the subscription in
        // `Shared` is dropped, so it only gets a weak reference, or it would keep itself alive.
        let dispatch = dispatch_messages(
            connection,
            receiver,
            Arc::downgrade(&self),
            self.request_timeout,
            self.channel.clone(),
        );
        let undelivered = undelivered(Arc::downgrade(&self), self.request_timeout);
        tokio::spawn(async move {
            tokio::select! {
                () = dispatch => {}
                () = undelivered => {}
                // Requests have switched to another connection, which may lead to another server.
                Ok(_) = switched.wait_for(|switched| switched.is_some_and(|switched| switched >= since)) => {}
            }
        });
        // Set the time first, so that no task sees the new connection with the age of the previous one.
        *self.opened.lock() = Some(BootInstant::now());
        *self.subscription.lock() = Some(subscription.clone());
        Ok(subscription)
    }

    fn notify(&self, lock: &str, grant: Option<Grant>) {
        let mut registry = self.registry.lock();
        let listener = registry.listeners.get(lock).cloned();
        if listener.is_none() && !lock.is_empty() {
            registry.store_early(lock, grant);
        }
        drop(registry);
        listener.iter().for_each(|signal| signal.send(grant));
    }
}

impl ReleaseListener for LockListener<'_> {
    async fn listen(&mut self) -> Result<()> {
        if self.registration.as_ref().is_some_and(|old| !old.subscription.is_closed()) {
            return Ok(());
        }
        // With a closed connection, `released` would always return immediately.
        self.registration = None;
        let shared = Arc::clone(&self.subscriber.shared);
        let subscription = self.subscriber.connected().await?;
        let signal = {
            let mut registry = shared.registry.lock();
            let signal = Arc::<Signal>::default();
            if let Some(grant) = registry.take_early(&self.lock) {
                signal.send(grant);
            }
            registry.listeners.insert(self.lock.clone(), Arc::clone(&signal));
            signal
        };
        self.registration = Some(Registration { shared, subscription, lock: self.lock.clone(), signal });
        Ok(())
    }

    fn has_listened_since(&self, sent: BootInstant) -> bool {
        self.subscriber.is_connected_since(sent)
    }

    async fn released(&mut self) {
        // A Redlock waiter continues once it has subscribed on a majority, but may later depend on another server.
        if self.registration.is_none() {
            let _ = self.listen().await;
        }
        match &mut self.registration {
            None => pending().await,
            Some(registration) => {
                tokio::select! {
                    () = registration.signal.notified.notified() => {}
                    () = registration.subscription.closed() => {}
                }
            }
        }
    }

    fn take_grant(&mut self, owner: OwnerId) -> Option<FencingToken> {
        let mut grant = self.registration.as_ref()?.signal.grant.lock();
        grant.take_if(|&mut (granted, _)| granted == owner).map(|(_, token)| token)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut registry = self.shared.registry.lock();
        if registry.listeners.get(&self.lock).is_some_and(|current| Arc::ptr_eq(current, &self.signal)) {
            registry.listeners.remove(&self.lock);
        }
    }
}

impl fmt::Debug for Subscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notices").field("target", &self.shared.target).finish_non_exhaustive()
    }
}

impl fmt::Debug for LockListener<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockListener").field("lock", &self.lock).finish_non_exhaustive()
    }
}

/// Delivers published messages to the listeners. Returns when the locker and all waiters are gone, or when the
/// connection breaks or becomes unresponsive. Returning wakes all waiters.
async fn dispatch_messages(
    connection: PubSub,
    mut receiver: mpsc::UnboundedReceiver<Infallible>,
    shared: Weak<Shared>,
    timeout: Duration,
    channel: String,
) {
    let (mut sink, mut messages) = connection.split();
    let mut last_activity = Instant::now();
    loop {
        tokio::select! {
            _ = receiver.recv() => return,
            message = messages.next() => {
                let (Some(message), Some(shared)) = (message, shared.upgrade()) else { return };
                shared.has_received.store(true, Ordering::Relaxed);
                let payload = String::from_utf8_lossy(message.get_payload_bytes());
                // The name of a lock never contains a space.
                match payload.split_once(' ') {
                    Some((grant, lock)) if grant.contains(':') => shared.notify(lock, parse_grant(grant)),
                    Some((address, text)) => shared.mailboxes.lock().deliver(address, text),
                    None => shared.notify(&payload, None),
                }
                last_activity = Instant::now();
            }
            // Waiters would never be notified if the connection were half-open, or if it now led to another server that
            // doesn't have the subscription. Subscribing again handles both cases.
            () = time::sleep_until(last_activity + 2 * timeout) => {
                if has_listeners(&shared)
                    && !matches!(time::timeout(timeout, sink.subscribe(&channel)).await, Ok(Ok(_)))
                {
                    return;
                }
                last_activity = Instant::now();
            }
        }
    }
}

/// Publishes an empty message whenever waiters have received nothing for a while, and returns if that doesn't arrive.
async fn undelivered(shared: Weak<Shared>, timeout: Duration) {
    let publisher =
        shared.upgrade().and_then(|shared| Some((shared.publisher.get()?.clone(), shared.channel.clone())));
    let Some((publisher, channel)) = publisher else { return pending().await };
    // Any server accepts a plain `PUBLISH`, but only a member of the cluster runs a script that has a key.
    let mut publish = redis::cmd("EVAL");
    publish.arg("return redis.call('PUBLISH', KEYS[1], '')").arg(1).arg(channel);
    let is_quiet =
        || shared.upgrade().is_some_and(|shared| !shared.has_received.swap(false, Ordering::Relaxed));
    loop {
        time::sleep(timeout).await;
        let node = publisher.upgrade().filter(|node| node.connector.may_publish.load(Ordering::Relaxed));
        let Some(live) = node.map(|node| node.connections.lock().any_live()) else { continue };
        if is_quiet() && has_listeners(&shared) {
            // Without a connection, the test fails. That wakes the waiters, whose requests open one.
            if let Some(live) = live {
                let _ = time::timeout(timeout, live.connection.query::<redis::Value>(&publish)).await;
            }
            time::sleep(timeout).await;
            if is_quiet() {
                return;
            }
        }
    }
}

fn has_listeners(shared: &Weak<Shared>) -> bool {
    shared.upgrade().is_some_and(|shared| {
        !shared.registry.lock().listeners.is_empty() || !shared.mailboxes.lock().is_empty()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_notifications_are_bounded_and_keep_the_newest() {
        let mut registry = Registry::default();
        for index in 0..10 * EARLY_CAPACITY {
            registry.store_early(&index.to_string(), None);
            assert!(registry.early.len() + registry.older_early.len() <= 2 * EARLY_CAPACITY);
        }
        let newest = (10 * EARLY_CAPACITY - 1).to_string();
        assert!(registry.take_early(&newest).is_some());
        assert!(registry.take_early(&newest).is_none() && registry.take_early("0").is_none());
    }
}
