//! One connection of a session with one server.
//!
//! By itself the client library moves a session from server to server, and does not tell for how long the new server
//! keeps the session. So a client of the library serves for one connection only, and `Ensemble` moves the session:
//!
//! 1. [`Connection::open`] polls the library until the client is connected. Meanwhile `Spawned` stands in for the
//!    runtime, and keeps the one task that the library spawns for the client.
//! 2. From then on only this task sends and receives, and `Driver` owns the task. The session's task polls the driver
//!    in [`Connection::drive`]; callers poll the driver once for each [`Connection::send`], on their own threads.
//! 3. When the connection breaks, the library opens a socket to connect again, and needs another poll to send anything
//!    over that socket. The driver never polls again, so the server that the library chose never hears of the session.
//! 4. [`Connection::close`] drops the client. The library's task then ends the session at the server, and is over. A
//!    connection that is dropped instead sends nothing.
//!
//! The task must outlive all futures that wait for a watch, since they panic when the task is dropped. They borrow the
//! connection, which owns the task. The watch in an [`Unfired`] may live longer, and is never polled again.
//!
//! All this was read in the source of the library, so `Cargo.toml` pins the version.

use std::{
    fmt,
    future::{Future, poll_fn},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use lock_core::backend::BootInstant;
use parking_lot::Mutex;
use spawns_core::{Spawn, Task};
use tokio::sync::watch;
use zookeeper_client::{
    Client, Connector, Error as ZkError, EventType, MultiWriteError, MultiWriter, SessionInfo, WatchedEvent,
};

use crate::client::driver::Driver;

/// The version with which a check accepts every version of a node.
pub(crate) const ANY_VERSION: i32 = -1;

/// A connection on which the server has confirmed the session. Dropping the connection ends neither the session nor its
/// entries.
pub(crate) struct Connection {
    /// `None` once the session is to be ended.
    client: Mutex<Option<Arc<Client>>>,
    session: SessionInfo,
    granted: Duration,
    driver: Driver,
    broken: watch::Sender<bool>,
    /// When the first vote since the last answer to a vote was requested.
    unanswered: Mutex<Option<BootInstant>>,
}

impl Connection {
    pub(crate) async fn open(connector: Connector, address: String, secure: bool) -> Result<Self, ZkError> {
        let spawned = Spawned::default();
        let mut connecting = pin!(connect(connector, &address, secure));
        let client = poll_fn(|context| {
            let _scope = spawns_core::enter(&spawned);
            connecting.as_mut().poll(context)
        });
        let client = client.await?;
        let driver = spawned.0.into_inner().expect("the client library spawns a task for a client");
        Ok(Self {
            session: client.session().clone(),
            granted: client.session_timeout(),
            driver: Driver::new(driver.future, client.state_watcher()),
            client: Mutex::new(Some(Arc::new(client))),
            broken: watch::Sender::new(false),
            unanswered: Mutex::default(),
        })
    }

    pub(crate) fn session(&self) -> &SessionInfo {
        &self.session
    }

    /// Returns for how long the server keeps the session without hearing from the client.
    pub(crate) fn granted(&self) -> Duration {
        self.granted
    }

    /// Sends and receives until the connection is broken. If several tasks drive the connection, the last is woken.
    pub(crate) async fn drive(&self) {
        tokio::select! {
            biased;
            () = self.broken() => {}
            () = poll_fn(|context| self.driver.poll(context)) => self.give_up(),
        }
    }

    pub(crate) async fn driving<T>(&self, request: impl RequestFuture<T>) -> Result<T, ZkError> {
        unless(self.drive(), request).await
    }

    pub(crate) fn give_up(&self) {
        self.broken.send_replace(true);
    }

    async fn broken(&self) {
        let _ = self.broken.subscribe().wait_for(|broken| *broken).await;
    }

    /// Returns the client. A caller may keep the clone only as long as a request or a watch lasts.
    pub(crate) fn client(&self) -> Result<Arc<Client>, ZkError> {
        self.client.lock().clone().ok_or(ZkError::ClientClosed)
    }

    /// Makes requests, and sends them from the calling thread. Sends nothing if the connection was given up.
    pub(crate) fn send<T>(&self, make: impl FnOnce() -> T) -> T {
        if *self.broken.borrow() { make() } else { self.driver.send(make) }
    }

    /// Waits for the answer to a request, as long as the connection stands. The call that made the request sends it.
    pub(crate) async fn answer<T>(&self, request: impl RequestFuture<T>) -> Result<T, ZkError> {
        unless(self.broken(), request).await
    }

    /// Puts a trivial check to the vote of the servers.
    ///
    /// Any outcome will do, since the servers have agreed on each. Once the outcome is known, the server that answers
    /// has executed everything that was agreed on before. A read would not do: a follower that was cut off goes on
    /// answering reads.
    pub(crate) async fn vote(&self) -> Result<(), ZkError> {
        self.unanswered.lock().get_or_insert_with(BootInstant::now);
        self.check("/", ANY_VERSION).await?;
        *self.unanswered.lock() = None;
        Ok(())
    }

    /// Puts to the vote whether the node at `path` has this version. Returns the error that the servers agreed on, if
    /// any.
    pub(crate) async fn check(&self, path: &str, version: i32) -> Result<Option<ZkError>, ZkError> {
        let checked = self.multi(|check| check.add_check_version(path, version)).await?;
        Ok(checked.map(|(_, wrong)| wrong))
    }

    /// Puts changes to the vote that are made together or not at all. If the servers agreed that a change is
    /// impossible, returns the index of that change and the reason.
    pub(crate) async fn multi(
        &self,
        add: impl FnOnce(&mut MultiWriter<'_>) -> Result<(), ZkError>,
    ) -> Result<Option<(usize, ZkError)>, ZkError> {
        let client = self.client()?;
        let mut changes = client.new_multi_writer();
        add(&mut changes)?;
        match self.answer(async { Ok(changes.commit().await) }).await? {
            Ok(_) => Ok(None),
            Err(MultiWriteError::OperationFailed { index, source }) => Ok(Some((index, source))),
            Err(MultiWriteError::RequestFailed { source }) => Err(source),
        }
    }

    /// Returns since when votes have had no answer over this connection.
    pub(crate) fn unanswered(&self) -> Option<BootInstant> {
        *self.unanswered.lock()
    }

    pub(crate) async fn deleted(&self, path: &str) -> Result<(), ZkError> {
        let client = self.client()?;
        loop {
            // Boxed, because each hold has a watch, and a future reserves room for everything that it ever awaits.
            let (node, watch) = Box::pin(self.answer(client.check_and_watch_stat(path))).await?;
            let changed = Box::pin(watch.changed());
            if node.is_none() || self.fired(changed).await? == EventType::NodeDeleted {
                return Ok(());
            }
        }
    }

    /// Waits until the node at `path` is deleted while the node at `own` exists. Unless the node at `path` `may_stay`,
    /// a session must own that node, and so end it.
    ///
    /// The server reports deletions in their order, if the watches are requested in that order too. Two tasks, one for
    /// each watch, could still see the reports in the other order, so one task waits for both. If both nodes are
    /// deleted at once, `path` first, the result is true, and out of date at once.
    pub(crate) async fn deleted_before(
        &self,
        path: &str,
        own: &str,
        may_stay: bool,
    ) -> Result<Awaited, ZkError> {
        let client = self.client()?;
        let asked = (client.check_and_watch_stat(own), client.check_and_watch_stat(path));
        let (own, own_watch) = self.answer(asked.0).await?;
        let (other, other_watch) = self.answer(asked.1).await?;
        let (Some(_), Some(other)) = (own, other) else { return Ok(Awaited::Unclear) };
        if other.ephemeral_owner == 0 && !may_stay {
            return Ok(Awaited::Endless);
        }
        let mut changed = Box::pin(own_watch.changed());
        let event = tokio::select! {
            biased;
            _ = &mut changed => return Ok(Awaited::Unclear),
            event = self.fired(Box::pin(other_watch.changed())) => event?,
        };
        let was_there = event == EventType::NodeDeleted && (&mut changed).now_or_never().is_none();
        Ok(if was_there { Awaited::Deleted(Unfired { _changed: changed }) } else { Awaited::Unclear })
    }

    async fn fired(&self, changed: impl Future<Output = WatchedEvent>) -> Result<EventType, ZkError> {
        match self.answer(async { Ok(changed.await.event_type) }).await? {
            EventType::Session => Err(ZkError::ConnectionLoss),
            event => Ok(event),
        }
    }

    /// Ends the session at the servers, if the connection still stands. No other task may drive the connection.
    pub(crate) async fn close(&self) {
        self.client.lock().take();
        poll_fn(|context| self.driver.poll(context)).await;
    }
}

/// How the wait for the node of another claim ended.
pub(crate) enum Awaited {
    /// The node was deleted, and the own node existed all the while. This is the watch of the own node.
    Deleted(Unfired),
    /// Anything else may have happened to either node.
    Unclear,
    /// No session owns the node, so nothing will delete it.
    Endless,
}

/// A watch that has not fired yet. The watch is kept or dropped, never awaited: the wait would panic if the connection
/// ended.
pub(crate) struct Unfired {
    _changed: Pin<Box<dyn Future<Output = WatchedEvent> + Send>>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("session", &self.session.id()).finish_non_exhaustive()
    }
}

pub(crate) trait RequestFuture<T>: Future<Output = Result<T, ZkError>> {}

impl<T, F: Future<Output = Result<T, ZkError>>> RequestFuture<T> for F {}

/// Waits for the answer to a request, unless the connection ends first.
async fn unless<T>(end: impl Future<Output = ()>, request: impl RequestFuture<T>) -> Result<T, ZkError> {
    tokio::select! {
        biased;
        answer = request => answer,
        () = end => Err(ZkError::ConnectionLoss),
    }
}

async fn connect(connector: Connector, address: &str, secure: bool) -> Result<Client, ZkError> {
    #[cfg(feature = "tls")]
    if secure {
        return connector.secure_connect(address).await;
    }
    debug_assert!(!secure, "TLS needs the feature of that name");
    connector.connect(address).await
}

/// Keeps the task that the client library spawns while it connects.
#[derive(Default)]
struct Spawned(Mutex<Option<Task>>);

impl Spawn for Spawned {
    fn spawn(&self, task: Task) {
        *self.0.lock() = Some(task);
    }
}
