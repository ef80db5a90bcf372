//! The requests of the lock: to enter a queue, to wait for the node before the own node, and to leave.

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
        admin_session::AskingSession,
        batch::{Made, NodeChange, Seen},
        connection::{ANY_VERSION, Awaited, Connection, Unfired},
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
    /// In which epochs slots are open, if the locker has slots.
    pub(crate) epochs: Arc<OpenEpochs>,
    recent: RecentQueues,
    pub(crate) asking: AskingSession,
    /// What the entries tell of this process, if the locker has a name.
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
    /// The slot that must be open when the entry gets its turn. `None` if the locker has no slots, and for a hold that
    /// was taken over.
    slot: Option<OpenSlot>,
    /// The watch of a waiter, left to fire when the node is deleted: to remove the watch would cost a request.
    watch: Mutex<Option<Unfired>>,
    /// The name of the conflicting node directly ahead of the predecessor, as of the last listing.
    pub(crate) ahead_of_predecessor: Mutex<Option<String>>,
    /// The path of a permit's marker, until a request to delete it has been sent.
    pub(crate) marker: Mutex<Option<String>>,
}

/// How many bytes the paths of a session's nodes may have together.
///
/// When a session ends, servers from 3.6 on write all these paths into one transaction, however long. A server that
/// reads a transaction of more than twice `jute.maxbuffer` ends, and never starts again. `jute.maxbuffer` is a MiB by
/// default; this limit leaves room for operators who have set a quarter of a MiB.
const MOST_PATHS: usize = 1 << 19;

/// The bytes that hold the length of a path in that transaction.
const LEN_OF_PATH: usize = 4;

/// The pause before a watch is set again.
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
            asking: AskingSession::default(),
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
        let session: Arc<Session> = self.asking.get(&self.ensemble).await?;
        self.check_format(&session).await
    }

    /// Refuses an ensemble whose locks are kept in a later format.
    async fn check_format(&self, session: &Session) -> Result<()> {
        let limit: Duration = self.ensemble.timing().request_timeout();
        // A session that is over by then is not driven any more, and answers nothing.
        let checked = time::timeout(limit, self.read_format(session)).await;
        checked.unwrap_or_else(|_| Err(Error::no_response(limit).without_effect()))
    }

    async fn read_format(&self, session: &Session) -> Result<()> {
        let connection = session.connection().await?;
        let client = connection.client().map_err(|error| self.failed(error))?;
        match connection.answer(client.get_data(self.prefix.path())).await {
            Ok((data, _)) => {
                names::check_format(&data).map_err(|error| error.with_server(self.ensemble.addresses()))
            }
            // A wrong chroot would look like an ensemble without locks. Other lockers notice it when they acquire.
            Err(ZkError::NoNode) if self.is_inspect_only => {
                match connection.answer(client.check_stat("/")).await {
                    Ok(None) => Err(error::no_chroot(self.ensemble.addresses())),
                    Ok(Some(_)) | Err(ZkError::NoAuth) => Ok(()),
                    Err(error) => Err(self.failed(error).without_effect()),
                }
            }
            Err(ZkError::NoNode | ZkError::NoAuth) => Ok(()),
            Err(error) => Err(self.failed(error).without_effect()),
        }
    }

    pub(crate) fn failed(&self, error: ZkError) -> Error {
        error::of_request(error, self.ensemble.target())
    }

    /// Returns a connection that shows everything that was agreed on before the call.
    pub(crate) async fn asked(&self) -> Result<(Arc<Connection>, Arc<Client>)> {
        let session = self.asking.get(&self.ensemble).await?;
        session.keep_alive().await?;
        let connection = session.connection().await?;
        let client = connection.client().map_err(|error| self.failed(error))?;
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
        // Copies of holds are put into the queue until the slot opens. A claim that enters before may miss a copy, so
        // the slot must have been seen open first.
        if let Some(expected) = slot.filter(|expected| !expected.was_seen()) {
            return self.entered_nothing(connection, expected).await;
        }
        let open = slot.map(|expected| OpenSlot::new(&self.prefix, expected));
        let made = match self.create_and_list(session, connection, claim, &queue, open.as_ref()).await? {
            Some(made) => Some(self.entry(connection, &queue, made, open).await?),
            None => None,
        };
        let is_open = made.as_ref().is_some_and(|(_, _, seen)| seen.is_open);
        if let Some(expected) = slot.filter(|_| !is_open) {
            if let Some((entry, ..)) = made {
                self.delete(connection, &entry.path()).await.map_err(|error| {
                    let message =
                        "joined a queue in a slot that was migrated, and cannot leave it immediately";
                    Error::new(error.kind(), message).with_source(error)
                })?;
            }
            return self.entered_nothing(connection, expected).await;
        }
        let (entry, token, Seen { children, .. }) = made.expect("only the node of a slot is not made here");
        let position = entry.locate(&children)?;
        if claim.waits() || position == Position::First {
            return Ok(Entered::Queued { entry, token, position });
        }
        if let (Position::Behind(blocker), Some(permit)) = (&position, self.prefix.permit(claim.key())) {
            self.blockers.add(permit, format!("{queue}/{}", blocker.name));
        }
        // A refused try deletes its node at once: waiters behind the node would hear late of a later deletion.
        let left = self.delete(connection, &entry.path()).await;
        Ok(Entered::Busy(if left.is_ok() { Effect::None } else { Effect::Possible }))
    }

    fn entry_data(&self, session: &Session, slot: Option<&OpenSlot>) -> Vec<u8> {
        // Earlier versions read no more than the label of a slot.
        slot.map_or_else(|| self.introduction(session), OpenSlot::data)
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
        let (path, data) = (entry.path(), self.entry_data(session, entry.slot.as_ref()));
        let (written, connection) =
            (connection.send(|| client.set_data(&path, &data, None)), Arc::clone(connection));
        self.ensemble.runtime().spawn(async move {
            if let Err(error) = connection.answer(written).await {
                tracing::debug!(%error, "cannot record the time of a grant; the lock's age will include the wait");
            }
        });
    }

    /// Makes a node at the end of the queue, lists the queue, and looks whether the slot is still open. Returns `None`
    /// if the slot has no node for its queues, since the slot was never open here.
    async fn create_and_list(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
        queue: &str,
        slot: Option<&OpenSlot>,
    ) -> Result<Option<Made>> {
        let client = connection.client().map_err(|error| self.failed(error))?;
        let stem = names::stem(queue, claim);
        let data: Vec<u8> = self.entry_data(session, slot);
        let mut _alone = None;
        if slot.is_none() && self.recent.contains(queue) {
            let node =
                || NodeChange::Make { stem: stem.clone(), data: data.clone(), queue: queue.to_owned() };
            match session.change_with_others(connection, claim.key(), node).await {
                Ok(changed) => {
                    self.recent.add(queue);
                    return changed.map_err(|error| self.failed(error));
                }
                Err(alone) => _alone = Some(alone),
            }
        }
        let ephemeral = CreateMode::EphemeralSequential.with_acls(self.ensemble.acls());
        loop {
            // All requests are sent before any answer is awaited; the server executes the requests of a connection in
            // order.
            let (created, listed, looked) = connection.send(|| {
                let looked = || slot.map(|slot| slot.look(&client));
                (client.create(&stem, &data, &ephemeral), client.list_children(queue), looked())
            });
            let (node, sequence) = match connection.answer(created).await {
                Ok(created) => created,
                Err(ZkError::NoNode) if self.make_queue(connection, &client, queue).await? => continue,
                Err(ZkError::NoNode) => return Ok(None),
                Err(error) => return Err(self.failed(error)),
            };
            self.recent.add(queue);
            let seen = async {
                let children = connection.answer(listed).await?;
                let is_open = match looked {
                    Some(looked) => connection.answer(looked).await?,
                    None => true,
                };
                Ok(Seen { transaction: node.czxid, children, is_open })
            };
            return Ok(Some(Made { path: format!("{stem}{sequence}"), seen: seen.await }));
        }
    }

    /// Returns the entry for a node that was made, with its token and all nodes of the queue. A node that is of no use
    /// is deleted.
    async fn entry(
        &self,
        connection: &Connection,
        queue: &str,
        made: Made,
        slot: Option<OpenSlot>,
    ) -> Result<(QueueEntry, FencingToken, Seen)> {
        let Made { path, seen } = made;
        let Some(name) = EntryName::parse(&path[queue.len() + 1..])? else {
            let deleted = self.delete(connection, &path).await;
            let message = "this lock's queue has run out of sequence numbers; it works again after it has \
                           been empty, because ZooKeeper then deletes it";
            let error = Error::new(ErrorKind::Unavailable, message);
            return Err(if deleted.is_ok() { error.without_effect() } else { error });
        };
        let seen = match seen {
            Ok(seen) => seen,
            Err(error) => {
                // A user without the right to list the queue cannot find the node later to undo the claim.
                let deleted = self.delete(connection, &path).await;
                let error = self.failed(error);
                let message = "joined the lock's queue, but cannot read it";
                let error = Error::new(error.kind(), message).with_source(error);
                return Err(if deleted.is_ok() { error.without_effect() } else { error });
            }
        };
        let token = u64::try_from(seen.transaction).map_err(|error| {
            let message = "the server did not return the node's transaction ID; use ZooKeeper 3.5.3 or newer";
            Error::new(ErrorKind::Unsupported, message).with_source(error)
        })?;
        Ok((QueueEntry::new(queue.to_owned(), name, slot), FencingToken::new(token), seen))
    }

    /// Answers a claim that has no entry, with what is found in place of the open slot.
    async fn entered_nothing(
        &self,
        connection: &Connection,
        expected: ExpectedSlot,
    ) -> Result<Entered<QueueEntry>> {
        let marker = self.read_marker(connection, expected.slot()).await.map_err(Error::without_effect)?;
        Ok(Entered::NotOpen { marker, effect: Effect::None })
    }

    pub(crate) async fn delete(&self, connection: &Connection, path: &str) -> Result<Released> {
        let client = connection.client().map_err(|error| self.failed(error))?;
        match connection.answer(connection.send(|| client.delete(path, None))).await {
            Ok(()) => Ok(Released::Freed),
            Err(ZkError::NoNode) => Ok(Released::NotOwner),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Deletes the node of a claim for `key`, in one request with changes of other queues if there are any.
    async fn delete_with_others(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        key: &Key,
        path: String,
    ) -> Result<Released> {
        match session.change_with_others(connection, key, || NodeChange::Delete(path.clone())).await {
            Ok(deleted) => deleted.map(|_| Released::Freed).map_err(|error| self.failed(error)),
            Err(_alone) => self.delete(connection, &path).await,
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
        let released: Released =
            self.delete_with_others(session, connection, claim.key(), entry.path()).await?;
        if released == Released::NotOwner {
            let placeholder: String = format!("{}/{}", entry.queue, names::placeholder(entry.name.as_str()));
            self.delete(connection, &placeholder).await?;
        }
        Ok(released)
    }

    /// Deletes every node that `claim` left.
    ///
    /// A create may have been executed by a server other than the present one. Only after a vote does the present
    /// server show all that came of the create. (A `sync` would not do: a leader answers a `sync` before what is still
    /// being voted on.) The create cannot be executed later: servers refuse requests from a connection that the session
    /// has left, and requests that were not sent over that connection are never sent.
    async fn find_and_delete(
        &self,
        session: &Session,
        connection: &Arc<Connection>,
        claim: &Claim,
    ) -> Result<Released> {
        let queue = self.prefix.queue(claim.key());
        session.vote_with_others(connection).await.map_err(|error| self.failed(error))?;
        let client = connection.client().map_err(|error| self.failed(error))?;
        let children = match connection.answer(client.list_children(&queue)).await {
            Err(ZkError::NoNode) => return Ok(Released::NotOwner),
            children => children.map_err(|error| self.failed(error))?,
        };
        let mut released = Released::NotOwner;
        for child in children.iter().filter(|child| names::is_left_by(child, claim.owner())) {
            let path = format!("{queue}/{child}");
            released = self.delete_with_others(session, connection, claim.key(), path).await?;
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
        let is_shared: bool = self.name.is_shared();
        let conflicts = |entry: &EntryName| !is_shared || !entry.is_shared() || entry.is_placeholder();
        entries.retain(|entry| entry.lead_over(&self.name) > 0 && conflicts(entry));
        if entries.len() > 1 {
            // Moves the two nearest nodes to the front, in order.
            entries.select_nth_unstable_by_key(1, |entry| entry.lead_over(&self.name));
        }
        *self.ahead_of_predecessor.lock() = entries.get(1).map(|entry| entry.as_str().to_owned());
        Ok(entries.first().map_or(Position::First, |nearest| {
            let is_first = entries.len() == 1 && nearest.keeps_its_name();
            Position::Behind(Predecessor { name: nearest.as_str().to_owned(), is_first })
        }))
    }
}

impl QueueStore for ZkStore {
    type Session = Session;
    type Entry = QueueEntry;

    const MOST_IN_A_SESSION: usize = MOST_PATHS;

    const KEEPS_RECORDS: bool = true;

    const SUPPORTS_SHARED: bool = true;

    fn weight(&self, key: &Key) -> usize {
        // The claim may be a reader, whose path is one byte longer.
        let entry: usize = self.ensemble.chroot().len() + self.prefix.len_of_entry(key) + 1 + LEN_OF_PATH;
        if key.permit().is_some() { 2 * entry + MARKER_EXTRA_LEN } else { entry }
    }

    async fn open(&self) -> Result<(Session, Duration)> {
        let session = Session::open(&self.ensemble).await?;
        if let Err(error) = self.check_format(&session).await {
            session.close().await;
            return Err(error);
        }
        let certain = session.certain();
        Ok((session, certain))
    }

    async fn keep_alive(&self, session: &Session) -> Result<Renewal> {
        session.keep_alive().await
    }

    async fn close(&self, session: &Session) {
        session.close().await;
    }

    fn over(&self, session: &Session) -> BoxFuture<'static, ()> {
        session.over()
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
        let may_stay = names::is_copy(&predecessor.name);
        let own: String = entry.path();
        let mut turn = pin!(maybe_done(connection.deleted_before(&path, &own, may_stay)));
        // Boxed so that locks that don't wait don't pay for the size of this future.
        let is_second: bool = predecessor.is_first
            || Box::pin(self.reaches_second_place(&connection, entry, predecessor, turn.as_mut())).await;
        turn.as_mut().await;
        let awaited: Result<Awaited, ZkError> = turn.take_output().expect("the wait has just completed");
        let unfired = match awaited.map_err(|error| self.failed(error))? {
            Awaited::Deleted(unfired) => Some(unfired),
            Awaited::Unclear => None,
            Awaited::Endless => return Err(error::endless(&path)),
        };
        let looking = async {
            let client = connection.client().map_err(|error| self.failed(error))?;
            // If the deleted predecessor was the first, the entry is the first now, and there is nothing to ask.
            let position = if unfired.is_some() && is_second {
                Position::First
            } else {
                match connection.answer(client.list_children(&entry.queue)).await {
                    Err(ZkError::NoNode) => Position::Gone,
                    children => entry.locate(&children.map_err(|error| self.failed(error))?)?,
                }
            };
            // A slot opens only once in an epoch. So a slot that is open now was also open when the entry became the
            // first.
            let is_first = position == Position::First;
            if let Some(slot) = entry.slot.as_ref().filter(|_| is_first)
                && !connection.answer(slot.look(&client)).await.map_err(|error| self.failed(error))?
            {
                return Err(self.not_open(&connection, slot.slot(), Effect::Possible).await);
            }
            if is_first && self.name.is_some() {
                self.record_grant(session, &connection, &client, entry);
            }
            *entry.watch.lock() = unfired;
            Ok(position)
        };
        let limit = self.ensemble.timing().request_timeout();
        time::timeout(limit, looking).await.map_err(|_| Error::no_response(limit))?
    }

    async fn gone(&self, session: &Session, entry: &QueueEntry) {
        let path = entry.path();
        // Boxed, because this future is large and soon over, and each hold has a watch.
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
        let left =
            join(self.leave_queue(session, &connection, claim, entry), self.unmark(&connection, &marker));
        let (released, unmarked) = Box::pin(left).await;
        released.and_then(|released| unmarked.map(|()| released))
    }

    async fn verify(&self, session: &Session, entry: &QueueEntry) -> Result<bool> {
        let connection = session.connection().await?;
        // A check is put to the vote of the servers, unlike a read, and fires no watch, unlike a write.
        match connection.check(&entry.path(), ANY_VERSION).await {
            Ok(None) => Ok(true),
            Ok(Some(ZkError::NoNode)) => Ok(false),
            Ok(Some(error)) | Err(error) => Err(self.failed(error)),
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
