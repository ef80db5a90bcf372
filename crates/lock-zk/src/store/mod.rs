//! The lock algorithm. Each key has a queue of ephemeral sequential nodes.
//!
//! A claim appends a node to the queue, and waits until no conflicting node is ahead of it. The zxid that created the
//! node is the fencing token. Releasing the lock deletes the node.

pub(crate) mod create_nodes;
pub(crate) mod recent_queues;
pub(crate) mod run_history;
pub(crate) mod wait;

use std::{fmt, future::pending, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{join, maybe_done};
use lock_core::{
    Error, ErrorKind, FencingToken, Identity, Key, Options, Result,
    backend::{
        BoxFuture, Claim, Effect, Entered, Inspect, Position, Predecessor, QueueStore, Released, Renewal,
        TicketStore, background_runtime,
    },
    movable::{ExpectedSlot, OpenEpochs},
};
use parking_lot::Mutex;
use tokio::{sync::OnceCell, time};
use zookeeper_client::{Client, CreateMode, Error as ZkError};

use crate::{
    client::{
        Ensemble,
        admin_session::AdminSession,
        batch::{CreatedNode, NodeChange, Snapshot},
        connection::{ANY_VERSION, Connection, PendingWatch, WaitOutcome},
        session::Session,
        tick_time,
    },
    config::Target,
    error,
    permits::blockers::Blockers,
    protocol::{
        names::{self, EntryName, Prefix},
        permit_names::MARKER_EXTRA_LEN,
        slot::OpenSlot,
    },
    store::recent_queues::RecentQueues,
};

/// Stores each lock as a queue of nodes. Applications use it through [`ZkLocker`](crate::ZkLocker).
pub struct ZkStore {
    pub(crate) ensemble: Arc<Ensemble>,
    pub(crate) prefix: Prefix,
    /// The epochs in which slots were seen open, if the locker is sharded.
    pub(crate) epochs: Arc<OpenEpochs>,
    recent: RecentQueues,
    pub(crate) admin_session: AdminSession,
    /// The identity that is stored in each entry, if the locker has a name.
    pub(crate) name: Option<Identity>,
    /// The latest listing of holders that has not reached its last page.
    pub(crate) listing: Mutex<Option<Arc<Listing>>>,
    pub(crate) blockers: Blockers,
    pub(crate) has_persistent_watches: OnceCell<bool>,
    is_inspect_only: bool,
}

/// The queues that the first page of a listing found.
pub(crate) struct Listing {
    pub(crate) id: String,
    /// The paths of the queues, sorted.
    pub(crate) queues: Vec<String>,
}

/// A queue node whose creation was confirmed.
pub struct QueueEntry {
    pub(crate) queue: String,
    pub(crate) name: EntryName,
    /// The slot that must be open when the entry reaches the front. This is `None` without sharding, and for an adopted
    /// lock.
    slot: Option<OpenSlot>,
    /// The waiter's watch on its own node. It stays until the node is deleted, because removing it would cost a
    /// request.
    watch: Mutex<Option<PendingWatch>>,
    /// The name of the conflicting node directly ahead of the predecessor, as of the last listing.
    pub(crate) ahead_of_predecessor: Mutex<Option<String>>,
    /// The path of a permit's marker, until a request to delete it has been sent.
    pub(crate) marker: Mutex<Option<String>>,
}

/// The maximum total length of the paths of a session's nodes.
///
/// Since 3.6, servers write all of these paths into the transaction that closes the session, regardless of its size. A
/// server that reads a transaction larger than twice `jute.maxbuffer` crashes, and can't restart. That setting is 1 MiB
/// by default, and this limit is still safe with 256 KiB.
const MAX_PATH_BYTES: usize = 1 << 19;

/// The size of each path's length prefix in that transaction.
const LENGTH_PREFIX_BYTES: usize = 4;

/// The delay before a watch is set again.
const RETRY_DELAY: Duration = Duration::from_millis(10);

impl ZkStore {
    pub(crate) fn new(target: Target, options: &Options) -> Result<Self> {
        let prefix = Prefix::new(options.prefix())?;
        let timing = options.check()?;
        let ensemble = Arc::new(Ensemble::new(target, timing, Some(background_runtime()?))?);
        Ok(Self {
            recent: RecentQueues::default(),
            ensemble,
            prefix,
            epochs: Arc::default(),
            admin_session: AdminSession::default(),
            name: options.identity(),
            listing: Mutex::default(),
            blockers: Blockers::default(),
            has_persistent_watches: OnceCell::new(),
            is_inspect_only: options.is_inspect_only(),
        })
    }

    pub(crate) async fn check_servers(&self) -> Result<()> {
        if !self.is_inspect_only {
            self.ensemble.check().await?;
            tick_time::warn_if_ttl_is_short(&self.ensemble).await;
            return Ok(());
        }
        let session = self.admin_session.get(&self.ensemble).await?;
        self.check_format(&session).await
    }

    /// Fails if the ensemble's locks are stored in a newer format.
    async fn check_format(&self, session: &Session) -> Result<()> {
        let timeout = self.ensemble.timing().request_timeout();
        // A session that is lost in the meantime is no longer driven, so no response would arrive.
        let checked = time::timeout(timeout, self.read_format(session)).await;
        checked.unwrap_or_else(|_| Err(Error::no_response(timeout).without_effect()))
    }

    async fn read_format(&self, session: &Session) -> Result<()> {
        let connection = session.connection().await?;
        let client = connection.client().map_err(|error| self.classify(error))?;
        match connection.response(client.get_data(self.prefix.path())).await {
            Ok((data, _)) => {
                names::check_format(&data).map_err(|error| error.with_server(self.ensemble.addresses()))
            }
            // A wrong chroot would appear to be an ensemble without locks. Other lockers detect it when they acquire.
            Err(ZkError::NoNode) if self.is_inspect_only => {
                match connection.response(client.check_stat("/")).await {
                    Ok(None) => Err(error::no_chroot(self.ensemble.addresses())),
                    Ok(Some(_)) | Err(ZkError::NoAuth) => Ok(()),
                    Err(error) => Err(self.classify(error).without_effect()),
                }
            }
            Err(ZkError::NoNode | ZkError::NoAuth) => Ok(()),
            Err(error) => Err(self.classify(error).without_effect()),
        }
    }

    pub(crate) fn classify(&self, error: ZkError) -> Error {
        error::request_error(error, self.ensemble.target())
    }

    /// Returns a connection of the admin session, on which reads see every transaction from before the call.
    pub(crate) async fn admin_connection(&self) -> Result<(Arc<Connection>, Arc<Client>)> {
        let session = self.admin_session.get(&self.ensemble).await?;
        session.keep_alive().await?;
        let connection = session.connection().await?;
        let client = connection.client().map_err(|error| self.classify(error))?;
        Ok((connection, client))
    }

    /// Adds `claim` to the queue of its key.
    pub(crate) async fn enter_queue(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
    ) -> Result<Entered<QueueEntry>> {
        let queue = self.prefix.queue(claim.key());
        let slot = claim.slot();
        // A migration adds copies of held locks to the queue until the slot opens. A claim that joins earlier could
        // miss one, so the slot must have been seen open first.
        if let Some(expected) = slot.filter(|expected| !expected.was_seen()) {
            return self.slot_not_open(connection, expected).await;
        }
        let open = slot.map(|expected| OpenSlot::new(&self.prefix, expected));
        let created = match self.create_and_list(session, connection, claim, &queue, open.as_ref()).await? {
            Some(created) => Some(self.entry_for(connection, &queue, created, open).await?),
            None => None,
        };
        let is_open = created.as_ref().is_some_and(|(_, _, snapshot)| snapshot.is_open);
        if let Some(expected) = slot.filter(|_| !is_open) {
            if let Some((entry, ..)) = created {
                self.delete(connection, &entry.path()).await.map_err(|error| {
                    let message =
                        "joined a queue in a slot that was migrated, and cannot leave it immediately";
                    Error::new(error.kind(), message).with_source(error)
                })?;
            }
            return self.slot_not_open(connection, expected).await;
        }
        let (entry, token, Snapshot { children, .. }) =
            created.expect("a node is created unless its slot is missing");
        let position = entry.locate(&children)?;
        if claim.waits() || position == Position::First {
            return Ok(Entered::Queued { entry, token, position });
        }
        if let (Position::Behind(blocker), Some(permit)) = (&position, self.prefix.permit(claim.key())) {
            self.blockers.add(permit, format!("{queue}/{}", blocker.name));
        }
        // A failed `try_lock` deletes its node immediately, because a later cleanup would delay the waiters behind it.
        let deleted = self.delete(connection, &entry.path()).await;
        Ok(Entered::Busy(if deleted.is_ok() { Effect::None } else { Effect::Possible }))
    }

    fn entry_data(&self, session: &Session, slot: Option<&OpenSlot>) -> Vec<u8> {
        // Earlier versions can't parse anything after the epoch in a sharded entry.
        slot.map_or_else(|| self.holder_info(session), OpenSlot::data)
    }

    /// Writes to the node of a waiter that has acquired the lock, so that its modification time is the time of the
    /// grant. Only operators need that, so the holder doesn't wait for the response.
    fn record_grant(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        client: &Client,
        entry: &QueueEntry,
    ) {
        let path = entry.path();
        let data = self.entry_data(session, entry.slot.as_ref());
        let written = connection.send(|| client.set_data(&path, &data, None));
        let connection = Arc::clone(connection);
        self.ensemble.runtime().spawn(async move {
            if let Err(error) = connection.response(written).await {
                tracing::debug!(%error, "cannot record the time of a grant; the lock's age will include the wait");
            }
        });
    }

    /// Appends a node to the queue, lists the queue, and checks that the slot is still open. Returns `None` if the
    /// slot's node doesn't exist, because the slot was never open here.
    async fn create_and_list(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
        queue: &str,
        slot: Option<&OpenSlot>,
    ) -> Result<Option<CreatedNode>> {
        let client = connection.client().map_err(|error| self.classify(error))?;
        let stem = names::stem(queue, claim);
        let data: Vec<u8> = self.entry_data(session, slot);
        let mut _in_flight = None;
        if slot.is_none() && self.recent.contains(queue) {
            let node =
                || NodeChange::Create { stem: stem.clone(), data: data.clone(), queue: queue.to_owned() };
            match session.change_batched(connection, claim.key(), node).await {
                Ok(changed) => {
                    self.recent.add(queue);
                    return changed.map_err(|error| self.classify(error));
                }
                Err(in_flight) => _in_flight = Some(in_flight),
            }
        }
        let ephemeral = CreateMode::EphemeralSequential.with_acls(self.ensemble.acls());
        loop {
            // The requests are pipelined. The server executes the requests of a connection in order.
            let (created, listed, slot_check) = connection.send(|| {
                let slot_check = || slot.map(|slot| slot.check_open(&client));
                (client.create(&stem, &data, &ephemeral), client.list_children(queue), slot_check())
            });
            let (node, sequence) = match connection.response(created).await {
                Ok(created) => created,
                Err(ZkError::NoNode) if self.create_queue(connection, &client, queue).await? => continue,
                Err(ZkError::NoNode) => return Ok(None),
                Err(error) => return Err(self.classify(error)),
            };
            self.recent.add(queue);
            let snapshot = async {
                let children = connection.response(listed).await?;
                let is_open = match slot_check {
                    Some(slot_check) => connection.response(slot_check).await?,
                    None => true,
                };
                Ok(Snapshot { zxid: node.czxid, children, is_open })
            };
            return Ok(Some(CreatedNode { path: format!("{stem}{sequence}"), snapshot: snapshot.await }));
        }
    }

    /// Returns the entry for a new node, together with its fencing token and the state of its queue. If the node is
    /// unusable, deletes it.
    async fn entry_for(
        &self,
        connection: &Connection,
        queue: &str,
        created: CreatedNode,
        slot: Option<OpenSlot>,
    ) -> Result<(QueueEntry, FencingToken, Snapshot)> {
        let CreatedNode { path, snapshot } = created;
        let Some(name) = EntryName::parse(&path[queue.len() + 1..])? else {
            let deleted = self.delete(connection, &path).await;
            let message = "this lock's queue has run out of sequence numbers; it works again after it has \
                           been empty, because ZooKeeper then deletes it";
            let error = Error::new(ErrorKind::Unavailable, message);
            return Err(if deleted.is_ok() { error.without_effect() } else { error });
        };
        let snapshot = match snapshot {
            Ok(snapshot) => snapshot,
            Err(error) => {
                // A user who isn't allowed to list the queue couldn't find the node later to clean it up.
                let deleted = self.delete(connection, &path).await;
                let error = self.classify(error);
                let message = "joined the lock's queue, but cannot read it";
                let error = Error::new(error.kind(), message).with_source(error);
                return Err(if deleted.is_ok() { error.without_effect() } else { error });
            }
        };
        let token = u64::try_from(snapshot.zxid).map_err(|error| {
            let message = "the server did not return the node's transaction ID; use ZooKeeper 3.5.3 or newer";
            Error::new(ErrorKind::Unsupported, message).with_source(error)
        })?;
        Ok((QueueEntry::new(queue.to_owned(), name, slot), FencingToken::new(token), snapshot))
    }

    /// Returns the outcome for a claim that has no entry because its slot isn't open, including the slot's actual
    /// marker.
    async fn slot_not_open(
        &self,
        connection: &Connection,
        expected: ExpectedSlot,
    ) -> Result<Entered<QueueEntry>> {
        let marker = self.read_marker(connection, expected.slot()).await.map_err(Error::without_effect)?;
        Ok(Entered::NotOpen { marker, effect: Effect::None })
    }

    pub(crate) async fn delete(&self, connection: &Connection, path: &str) -> Result<Released> {
        let client = connection.client().map_err(|error| self.classify(error))?;
        match connection.response(connection.send(|| client.delete(path, None))).await {
            Ok(()) => Ok(Released::Freed),
            Err(ZkError::NoNode) => Ok(Released::NotOwner),
            Err(error) => Err(self.classify(error)),
        }
    }

    /// Deletes the node of a claim for `key`, possibly in a batch with changes to other queues.
    async fn delete_batched(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        key: &Key,
        path: String,
    ) -> Result<Released> {
        match session.change_batched(connection, key, || NodeChange::Delete(path.clone())).await {
            Ok(deleted) => deleted.map(|_| Released::Freed).map_err(|error| self.classify(error)),
            Err(_in_flight) => self.delete(connection, &path).await,
        }
    }

    /// Deletes the node of `claim`. If it was evicted, deletes its placeholder, which is no longer needed because the
    /// holder has stopped using the lock.
    async fn leave_queue(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
        entry: Option<&QueueEntry>,
    ) -> Result<Released> {
        let Some(entry) = entry else { return self.find_and_delete(session, connection, claim).await };
        let released = self.delete_batched(session, connection, claim.key(), entry.path()).await?;
        if released == Released::NotOwner {
            let placeholder = format!("{}/{}", entry.queue, names::placeholder(entry.name.as_str()));
            self.delete(connection, &placeholder).await?;
        }
        Ok(released)
    }

    /// Deletes every node that `claim` created.
    ///
    /// Another server may have executed the create, so the current one is only guaranteed to show it after a quorum
    /// check. A `sync` is not sufficient, because the leader responds to it before pending proposals are committed.
    ///
    /// The create can't be executed later. Servers reject requests from a connection that the session has left, and
    /// requests that were still queued for that connection are never sent.
    async fn find_and_delete(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
    ) -> Result<Released> {
        let queue = self.prefix.queue(claim.key());
        session.check_quorum_batched(connection).await.map_err(|error| self.classify(error))?;
        let client = connection.client().map_err(|error| self.classify(error))?;
        let children = match connection.response(client.list_children(&queue)).await {
            Err(ZkError::NoNode) => return Ok(Released::NotOwner),
            children => children.map_err(|error| self.classify(error))?,
        };
        let mut released = Released::NotOwner;
        for child in children.iter().filter(|child| names::is_created_by(child, claim.owner())) {
            let path = format!("{queue}/{child}");
            released = self.delete_batched(session, connection, claim.key(), path).await?;
        }
        Ok(released)
    }
}

impl QueueEntry {
    pub(crate) fn new(queue: String, name: EntryName, slot: Option<OpenSlot>) -> Self {
        let (watch, ahead_of_predecessor, marker) = Default::default();
        Self { queue, name, slot, watch, ahead_of_predecessor, marker }
    }

    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.queue, self.name.as_str())
    }

    /// Returns the position of the entry among the nodes of its queue, and stores which node is ahead of its
    /// predecessor. A reader ignores other readers, unless they were evicted.
    pub(crate) fn locate(&self, children: &[String]) -> Result<Position> {
        let mut entries = Vec::with_capacity(children.len());
        for child in children {
            entries.extend(EntryName::parse(child)?);
        }
        if !entries.contains(&self.name) {
            return Ok(Position::Gone);
        }
        let is_shared = self.name.is_shared();
        let conflicts = |entry: &EntryName| !is_shared || !entry.is_shared() || entry.is_placeholder();
        entries.retain(|entry| entry.lead_over(&self.name) > 0 && conflicts(entry));
        if entries.len() > 1 {
            // Moves the two nearest nodes to the front, in order.
            entries.select_nth_unstable_by_key(1, |entry| entry.lead_over(&self.name));
        }
        *self.ahead_of_predecessor.lock() = entries.get(1).map(|entry| entry.as_str().to_owned());
        Ok(entries.first().map_or(Position::First, |nearest| {
            let is_first = entries.len() == 1 && nearest.has_stable_name();
            Position::Behind(Predecessor { name: nearest.as_str().to_owned(), is_first })
        }))
    }
}

impl QueueStore for ZkStore {
    type Session = Session;
    type Entry = QueueEntry;

    const MOST_IN_A_SESSION: usize = MAX_PATH_BYTES;

    const KEEPS_RECORDS: bool = true;

    const SUPPORTS_SHARED: bool = true;

    fn weight(&self, key: &Key) -> usize {
        // The claim may be a reader, whose path is one byte longer.
        let entry: usize =
            self.ensemble.chroot().len() + self.prefix.entry_path_len(key) + 1 + LENGTH_PREFIX_BYTES;
        if key.permit().is_some() { 2 * entry + MARKER_EXTRA_LEN } else { entry }
    }

    async fn open(&self) -> Result<(Session, Duration)> {
        let session = Session::open(&self.ensemble).await?;
        if let Err(error) = self.check_format(&session).await {
            session.close().await;
            return Err(error);
        }
        let effective_ttl = session.effective_ttl();
        Ok((session, effective_ttl))
    }

    async fn keep_alive(&self, session: &Session) -> Result<Renewal> {
        session.keep_alive().await
    }

    async fn close(&self, session: &Session) {
        session.close().await;
    }

    fn over(&self, session: &Session) -> BoxFuture<'static, ()> {
        session.ended()
    }

    async fn enter(&self, session: &Session, claim: &Claim) -> Result<Entered<QueueEntry>> {
        let connection = match session.connection().await {
            Ok(connection) => connection,
            Err(error) if error.kind() == ErrorKind::Closed => return Err(error),
            Err(_) => return Ok(Entered::SessionOver),
        };
        match self.prefix.permit_marker(claim) {
            None => self.enter_queue(session, &connection, claim).await,
            // Boxed so that other locks don't pay for the size of this future.
            Some(marker) => Box::pin(self.enter_marked(session, &connection, claim, marker)).await,
        }
    }

    async fn advance(
        &self,
        session: &Session,
        entry: &QueueEntry,
        predecessor: &Predecessor,
    ) -> Result<Position> {
        let connection = session.connection().await?;
        let path = format!("{}/{}", entry.queue, predecessor.name);
        let allow_persistent = names::is_copy(&predecessor.name);
        let own: String = entry.path();
        let mut predecessor_gone = pin!(maybe_done(connection.deleted_before(&path, &own, allow_persistent)));
        // Boxed so that locks that don't wait don't pay for the size of this future.
        let is_second = predecessor.is_first
            || Box::pin(self.becomes_second(&connection, entry, predecessor, predecessor_gone.as_mut()))
                .await;
        predecessor_gone.as_mut().await;
        let outcome: Result<WaitOutcome, ZkError> =
            predecessor_gone.take_output().expect("the wait has just completed");
        let own_watch = match outcome.map_err(|error| self.classify(error))? {
            WaitOutcome::Deleted(own_watch) => Some(own_watch),
            WaitOutcome::Unknown => None,
            WaitOutcome::NotEphemeral => return Err(error::not_ephemeral(&path)),
        };
        let read_position = async {
            let client = connection.client().map_err(|error| self.classify(error))?;
            // If the deleted predecessor was first, the entry is first now, and no listing is needed.
            let position = if own_watch.is_some() && is_second {
                Position::First
            } else {
                match connection.response(client.list_children(&entry.queue)).await {
                    Err(ZkError::NoNode) => Position::Gone,
                    children => entry.locate(&children.map_err(|error| self.classify(error))?)?,
                }
            };
            // A slot only opens once per epoch. If it is open now, it was also open when the entry reached the front.
            let is_first = position == Position::First;
            if let Some(slot) = entry.slot.as_ref().filter(|_| is_first)
                && !connection
                    .response(slot.check_open(&client))
                    .await
                    .map_err(|error| self.classify(error))?
            {
                return Err(self.not_open(&connection, slot.slot(), Effect::Possible).await);
            }
            if is_first && self.name.is_some() {
                self.record_grant(session, &connection, &client, entry);
            }
            *entry.watch.lock() = own_watch;
            Ok(position)
        };
        let timeout = self.ensemble.timing().request_timeout();
        time::timeout(timeout, read_position).await.map_err(|_| Error::no_response(timeout))?
    }

    async fn gone(&self, session: &Session, entry: &QueueEntry) {
        let path = entry.path();
        // Boxed because this future is large and short-lived, and every held lock has a watch.
        while let Ok(connection) = Box::pin(session.connection()).await {
            match connection.deleted(&path).await {
                Ok(()) => return entry.abandon_marker(&connection),
                Err(error) => {
                    tracing::debug!(%error, path, "the watch on this client's node closed; registering it again")
                }
            }
            time::sleep(RETRY_DELAY).await;
        }
        pending().await
    }

    async fn leave(&self, session: &Session, claim: &Claim, entry: Option<&QueueEntry>) -> Result<Released> {
        let connection = session.connection().await?;
        let Some(marker) = self.prefix.permit_marker(claim) else {
            return self.leave_queue(session, &connection, claim, entry).await;
        };
        if let Some(entry) = entry {
            *entry.marker.lock() = None;
        }
        // The entry goes first, so that it is gone when a waiter sees the marker disappear.
        let deleted =
            join(self.leave_queue(session, &connection, claim, entry), self.unmark(&connection, &marker));
        let (released, unmarked) = Box::pin(deleted).await;
        released.and_then(|released| unmarked.map(|()| released))
    }

    async fn verify(&self, session: &Session, entry: &QueueEntry) -> Result<bool> {
        let connection = session.connection().await?;
        // Unlike a read, a version check requires a quorum. Unlike a write, it doesn't fire any watches.
        match connection.check(&entry.path(), ANY_VERSION).await {
            Ok(None) => Ok(true),
            Ok(Some(ZkError::NoNode)) => Ok(false),
            Ok(Some(error)) | Err(error) => Err(self.classify(error)),
        }
    }

    async fn write_record(
        &self,
        session: &Session,
        claim: &Claim,
        entry: &QueueEntry,
        text: &str,
    ) -> Result<bool> {
        self.put_record(&*session.connection().await?, &entry.path(), claim.key(), text).await
    }

    async fn read_record(&self, session: &Session, key: &Key) -> Result<Option<String>> {
        self.get_record(&*session.connection().await?, key).await
    }

    fn ticket_store(&self) -> Option<&dyn TicketStore<Session>> {
        Some(self)
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

impl fmt::Debug for QueueEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueEntry").field("path", &self.path()).finish_non_exhaustive()
    }
}

impl fmt::Debug for ZkStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkStore").finish_non_exhaustive()
    }
}
