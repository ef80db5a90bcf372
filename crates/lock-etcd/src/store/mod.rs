//! The protocol of the lock: each key has a queue of entries, ordered by their create revisions.
//!
//! A claim puts an entry at the end of the queue, bound to the lease of its session. The first entry holds the key.
//! Each waiter watches only the entry directly before its own. The create revision of an entry is the token of its
//! hold.
//!
//! A reader follows the same protocol, but only looks at the writers in the queue. A writer looks at all entries, and
//! looks again each time its predecessor is gone, unless that was the only entry before its own.
//!
//! The client repeats a request that a server leaves without an answer, so a late copy may be executed even after the
//! undo. Three rules keep late copies harmless:
//!
//! - **Fences.** Every session has a fence key. A server makes an entry only if the request names the present revision
//!   of the fence. If late copies are possible, the undo deletes the entry and changes the fence in one transaction, so
//!   every late copy fails. Other claims of the session fail too, learn the new revision, and are sent again.
//! - **Names that are used again.** A name becomes free for another claim only when the first deletion of its entry is
//!   confirmed, and neither that deletion nor the request for the entry has a late copy. See `reuse.rs`.
//! - **Conditions.** The first deletion of an entry without late copies needs no condition, since no other claim can
//!   have the name yet. A repeated deletion names the create revision, since another claim may have the name by then.
//!   The undo with a fence needs no condition, since such a name is never used again. Where slots can move, every
//!   deletion has a condition: a hold that has moved away and come back has the same name as before.

pub(crate) mod acquire;
pub(crate) mod entry;
pub(crate) mod name_pool;
pub(crate) mod release;

use std::{
    fmt, iter,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use etcd_client::{
    GetOptions, GetResponse, LeaseGrantOptions, LeaseGrantResponse, LeaseKeepAliveResponse, Txn, TxnResponse,
};
use lock_core::{
    Error, ErrorKind, FencingToken, Key, Options, Result,
    backend::{
        BootInstant, BoxFuture, Claim, Effect, Entered, Inspect, LeaseTiming, Position, Predecessor,
        QueueStore, Released, Renewal, TicketStore, background_runtime,
    },
};
use tokio::{runtime::Handle, time};

use crate::{
    client::{
        Lanes,
        cluster_id::{self, Identity},
        endpoints::{Reply, Server},
        watch::{self, Watches},
    },
    config::Target,
    error::Failure,
    protocol::{
        lease_id::{Purpose, seconds, whole_seconds},
        names::{self, Prefix},
        slot::{OpenSlot, value},
        txn,
    },
    store::{
        acquire::{Entering, Fence},
        entry::{Entry, token},
        name_pool::EntryNames,
    },
};

/// Stores each lock as a queue in an etcd cluster. Applications use it through [`EtcdLocker`](crate::EtcdLocker).
pub struct EtcdStore {
    pub(crate) servers: Arc<Lanes>,
    pub(crate) prefix: Prefix,
    pub(crate) timing: LeaseTiming,
    /// What the entries tell of this process, if the locker has a name.
    pub(crate) name: Option<lock_core::Identity>,
    runtime: Handle,
}

/// An etcd lease. When it expires, etcd deletes all queue entries that are attached to it.
pub struct Session {
    pub(crate) lease: i64,
    pub(crate) fence: Arc<Fence>,
    watches: Watches,
    pub(crate) names: EntryNames,
}

/// An entry in the queue of a key, as [`EtcdLocker::queue`](crate::EtcdLocker::queue) returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueEntry {
    /// The random owner ID of the acquisition that created the entry, or of an earlier one in the same session whose
    /// entry name was reused.
    pub owner: String,
    /// Whether the entry is for a shared lock.
    pub is_shared: bool,
    /// The holder's fencing token, or the token that the waiter will get.
    pub fencing_token: FencingToken,
    /// The etcd lease of the session, which all locks of one locker share.
    pub lease: i64,
}

impl EtcdStore {
    pub(crate) fn new(target: Target, options: &Options) -> Result<Self> {
        let timing = options.check()?;
        let (prefix, runtime) = (Prefix::new(options.prefix())?, background_runtime()?);
        let identity = Identity::new(prefix.identity(), options.is_inspect_only());
        let servers = Arc::new(Lanes::new(target, identity, &timing, &runtime, prefix.fence(0)));
        Ok(Self { servers, prefix, timing, name: options.identity(), runtime })
    }

    /// Refuses endpoints of different clusters. Endpoints that do not answer within half of the request timeout are not
    /// compared yet.
    pub(crate) async fn check_endpoints(&self) -> Result<()> {
        // Many programs may begin at the same minute, and servers check one password after another.
        let logged_in = time::timeout(self.timing.ttl(), self.servers.background().log_in()).await;
        logged_in.unwrap_or(Ok(()))?;
        let limit = self.timing.request_timeout() / 2;
        // Dials now, so that the first lock finds a connection. If none is open by then, the first lock dials anew.
        let dialing = time::timeout(limit, self.servers.here().current());
        let (checked, _) = tokio::join!(self.servers.background().check_all(limit), dialing);
        checked?;
        let identity: &Identity = &self.servers.background().identity;
        if identity.is_inspect_only {
            // No session will be opened, so only this reports wrong endpoints or credentials.
            let limit: Duration = self.timing.request_timeout();
            let reading = time::timeout(limit, self.get(&identity.name, GetOptions::new())).await;
            reading.unwrap_or_else(|_| Err(Error::no_response(limit))).map_err(Error::without_effect)?;
        }
        Ok(())
    }

    pub(crate) async fn queue(&self, key: &Key) -> Result<Vec<QueueEntry>> {
        let queue = self.prefix.queue(key);
        let asking = self.get(&queue, txn::eldest_first().with_keys_only());
        let limit = self.timing.request_timeout();
        let found = time::timeout(limit, asking).await.map_err(|_| Error::no_response(limit))??;
        let entry = |entry: &etcd_client::KeyValue| {
            let name: String = txn::text(entry);
            QueueEntry {
                owner: name[names::stem_of(&name).len()..].to_owned(),
                is_shared: names::is_reader(&name),
                fencing_token: token(entry.create_revision()),
                lease: entry.lease(),
            }
        };
        Ok(found.kvs().iter().map(entry).collect())
    }

    pub(crate) async fn get(&self, name: &str, options: GetOptions) -> Result<GetResponse> {
        let reply = self.servers.here().ask(|server| {
            let options = options.clone();
            async move { server.kv.clone().get(name, Some(options)).await }
        });
        reply.await.into_result()
    }

    pub(crate) async fn ask(&self, transaction: impl Fn() -> Txn) -> Reply<TxnResponse> {
        self.servers.ask(transaction).await
    }

    /// Returns how long the client relies on a session for which a server told the TTL `told`. Servers may have
    /// different lower limits for leases, so the next leader may keep the session for less than `told`, but never for
    /// less than the client asked for.
    fn believed(&self, told: Duration) -> Duration {
        told.min(seconds(whole_seconds(self.timing.ttl())))
    }

    pub(crate) async fn grant_lease(&self, ttl: i64, purpose: Purpose) -> Result<LeaseGrantResponse> {
        // The client chooses the number of the lease at random, so no other cluster knows the number.
        let number = || LeaseGrantOptions::new().with_id(purpose.number());
        let granting = self
            .servers
            .background()
            .ask(|server| async move { server.lease.clone().grant(ttl, Some(number())).await });
        granting.await.into_result()
    }

    pub(crate) async fn revoke(&self, lease: i64) {
        let revoked = self
            .servers
            .background()
            .ask(|server| async move { server.lease.clone().revoke(lease).await })
            .await;
        if let Err(error) = revoked.into_result() {
            tracing::debug!(lease, %error, "cannot close a session; it will expire after its TTL");
        }
    }

    async fn record(&self, key: &Key) -> Result<Option<String>> {
        let record = self.prefix.record(key);
        let found = self.ask(|| txn::look_at_all(iter::once(&*record))).await.into_result()?;
        Ok(txn::gets(&found).first().and_then(|found| found.kvs().first()).map(value))
    }

    /// Updates the time in the entry of a named locker that has waited, so that operators see when it got the lock.
    /// This happens in the background, because the lock doesn't depend on it.
    fn note_grant(&self, session: &Session, entry: &Entry) {
        if self.name.is_none() || entry.slot.is_some() {
            return;
        }
        let rewrite: Txn = txn::rewrite(&entry.name, entry.created, session.lease, &self.introduction());
        let servers = Arc::clone(self.servers.background());
        self.runtime.spawn(async move {
            if let Err(error) = servers.transact(|| rewrite.clone()).await.into_result() {
                tracing::debug!(%error, "cannot store the time of a grant; the lock's age will include the wait");
            }
        });
    }

    /// Opens a session. Sets `is_granted` when only the first renewal is left to do.
    async fn grant(&self, is_granted: &AtomicBool) -> Result<(Session, Duration)> {
        let granted = self.grant_lease(whole_seconds(self.timing.ttl()), Purpose::Session).await?;
        let (lease, ttl) = (granted.id(), seconds(granted.ttl()));
        // etcd grants a lease to every user, but not every user may read and write below the prefix. If the look and
        // the renewal succeed after the grant, the lease belongs to the known cluster.
        let servers = self.servers.background();
        let (identity, fence) = (&servers.identity, self.prefix.fence(lease));
        let look = |server: Arc<Server>| {
            let look = txn::look_as_writer(&identity.name, &fence);
            async move { server.kv.clone().txn(look).await }
        };
        let looked = servers.ask_until(look, |found| identity.check_id(found)).await;
        if let Err(error) = looked.into_result() {
            if !error.is_transient() {
                self.revoke(lease).await;
            }
            return Err(error);
        }
        is_granted.store(true, Ordering::Relaxed);
        let sent = cluster_id::now();
        let kept = servers.ask(|server| beat(server, lease)).await.into_result()?;
        let kept = seconds(kept.ttl());
        if ttl.min(kept).is_zero() {
            let message = "the server granted a lease with a TTL of zero";
            return Err(Error::new(ErrorKind::Unexpected, message));
        }
        identity.set_seen(lease, sent);
        let (watches, orders) = Watches::new();
        self.runtime.spawn(watch::serve(orders, Arc::clone(servers)));
        let fence = Arc::new(Fence { name: fence, lease, revision: AtomicI64::new(0) });
        let session = Session { lease, fence, watches, names: EntryNames::default() };
        Ok((session, self.believed(ttl.min(kept))))
    }
}

/// Renews a lease. The answer tells how long the leader keeps the lease from then on.
pub(crate) async fn beat(
    server: Arc<Server>,
    lease: i64,
) -> Result<LeaseKeepAliveResponse, etcd_client::Error> {
    let mut client = server.lease.clone();
    // The client library does not pass on the TTL in the answer to the first beat, so a second beat is sent.
    let (mut beats, mut answers) = client.keep_alive(lease).await?;
    beats.keep_alive().await?;
    let closed = || etcd_client::Error::LeaseKeepAliveError("the stream was closed".to_owned());
    answers.message().await?.ok_or_else(closed)
}

impl QueueStore for EtcdStore {
    type Session = Session;
    type Entry = Entry;

    const KEEPS_RECORDS: bool = true;
    const SUPPORTS_SHARED: bool = true;

    async fn open(&self) -> Result<(Session, Duration)> {
        let limit = self.timing.request_timeout();
        // A lease whose grant was not heard of has no keys, and ends by itself.
        let is_granted = AtomicBool::new(false);
        time::timeout(limit, self.grant(&is_granted)).await.unwrap_or_else(|_| {
            if limit < Options::MIN_TTL {
                // With so short a limit, no server need be at fault.
                return Err(Error::no_response(limit));
            }
            let message = if is_granted.load(Ordering::Relaxed) {
                format!(
                    "cannot connect to etcd: the first lease renewal timed out after {limit:?}; the server \
                     may be overloaded, or it may be etcd's gRPC proxy, which is not supported"
                )
            } else {
                format!(
                    "cannot connect to etcd: no session was opened within {limit:?}; check that the \
                     endpoints are reachable and that etcd listens on them"
                )
            };
            Err(Error::new(ErrorKind::Unavailable, message))
        })
    }

    async fn keep_alive(&self, session: &Session) -> Result<Renewal> {
        let sent = cluster_id::now();
        let reply = self.servers.background().ask(|server| beat(server, session.lease)).await;
        self.servers.background().use_login(BootInstant::now());
        match reply.result {
            Ok(kept) if kept.ttl() <= 0 => Ok(Renewal::NotOwner),
            Ok(kept) => {
                self.servers.background().identity.set_seen(session.lease, sent);
                Ok(Renewal::Extended(self.believed(seconds(kept.ttl()))))
            }
            Err(failure) if failure.is_end_of_lease() => Ok(Renewal::NotOwner),
            Err(_) => reply.into_result().map(|_| Renewal::NotOwner),
        }
    }

    async fn close(&self, session: &Session) {
        self.revoke(session.lease).await;
    }

    async fn enter(&self, session: &Session, claim: &Claim) -> Result<Entered<Entry>> {
        let stem: String = self.prefix.stem(claim);
        let enter = |name, slot: Option<OpenSlot>| {
            // Earlier versions read no more than the label of a slot.
            let value = slot.as_ref().map_or_else(|| self.introduction(), OpenSlot::value);
            let (servers, fence, claim) =
                (Arc::clone(&self.servers), Arc::clone(&session.fence), claim.clone());
            let owner = claim.owner();
            let ticket: Option<String> = claim.ticket().map(|id| self.prefix.ticket(claim.key(), id));
            let begin = |attempt| {
                Box::pin(acquire::enter(servers, fence, (name, value), claim, slot, ticket, attempt))
                    as BoxFuture<_>
            };
            Entering::new(&session.names, owner, &self.runtime, begin).outcome()
        };
        if let Some(slot) = claim.slot() {
            // A hold that moves is known by its owner id on every cluster.
            let slot = OpenSlot::new(&self.prefix, slot);
            return enter(names::entry(&stem, claim.owner()), Some(slot)).await;
        }
        let name = session.names.take(&stem, claim.owner());
        let entered = enter(name, None).await;
        let is_settled = match &entered {
            Ok(Entered::Queued { .. } | Entered::SessionOver | Entered::Busy(Effect::None)) => true,
            Err(error) => error.effect() == Effect::None,
            // The undo needs the name.
            _ => false,
        };
        if is_settled {
            // A caller that was not polled for long may have lost the name to an undo.
            match (&entered, session.names.settled(claim.owner())) {
                (Ok(Entered::Busy(_)), Some(name)) => session.names.give_back(name),
                (Ok(Entered::Queued { entry, .. }), None) => entry.is_left.store(true, Ordering::Relaxed),
                _ => {}
            }
        }
        entered
    }

    /// Waits for the end of the predecessor, heard over the one watch stream of the session. Sends no looks meanwhile.
    ///
    /// The read that follows is needed even if the predecessor was first. etcd doesn't order the events of different
    /// watches, so the waiter may not have been notified yet that its own entry was deleted earlier (model W15).
    async fn advance(&self, session: &Session, entry: &Entry, predecessor: &Predecessor) -> Result<Position> {
        let gone = session.watches.watch(&predecessor.name, entry.created, entry.is_near).gone().await?;
        let since = gone.max(entry.created);
        let answer = if predecessor.is_first {
            self.servers.look(since, |local| txn::look(&entry.name, entry.slot.as_ref(), local)).await?
        } else {
            let look = |local| txn::look_ahead(&entry.name, entry.created, entry.slot.as_ref(), local);
            self.servers.look(since, look).await?
        };
        let position: Position = txn::position(&answer, entry.created, entry.slot.as_ref())?;
        if position == Position::First {
            self.note_grant(session, entry);
        }
        Ok(position)
    }

    async fn gone(&self, session: &Session, entry: &Entry) {
        // A holder without the right to watch still holds the key, and the right may come back.
        while session.watches.watch_held(&entry.name, entry.created, session.lease).gone().await.is_err() {
            time::sleep(self.servers.background().longest_delay()).await;
        }
    }

    async fn leave(&self, session: &Session, claim: &Claim, entry: Option<&Entry>) -> Result<Released> {
        self.leave_queue(session, claim, entry).await
    }

    async fn verify(&self, session: &Session, entry: &Entry) -> Result<bool> {
        let reply = self.ask(|| txn::verify(&entry.name, entry.created, session.lease)).await;
        Ok(reply.into_result()?.succeeded())
    }

    async fn write_record(
        &self,
        session: &Session,
        claim: &Claim,
        entry: &Entry,
        text: &str,
    ) -> Result<bool> {
        let record = self.prefix.record(claim.key());
        let held = || txn::is_held(&entry.name, entry.created, session.lease);
        let reply = self.ask(|| txn::write_record(&record, held(), text)).await;
        // etcd may notice that its database is full only after it has written.
        let may_be_written = reply.result.as_ref().is_err_and(Failure::is_out_of_space);
        let effect = if may_be_written { Effect::Possible } else { reply.effect };
        let answer = reply.into_result().map_err(|error| match effect {
            Effect::Possible => error.with_effect(effect),
            _ => error,
        });
        match (answer?.succeeded(), effect) {
            (false, Effect::Possible) => {
                let message =
                    "no response arrived while writing the run history; the write may have taken effect";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
            (is_written, _) => Ok(is_written),
        }
    }

    async fn read_record(&self, _: &Session, key: &Key) -> Result<Option<String>> {
        self.record(key).await
    }

    fn read_record_without_session<'a>(
        &'a self,
        key: &'a Key,
    ) -> Option<BoxFuture<'a, Result<Option<String>>>> {
        Some(Box::pin(self.record(key)))
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }

    fn ticket_store(&self) -> Option<&dyn TicketStore<Session>> {
        Some(self)
    }
}

impl fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdStore").finish_non_exhaustive()
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("lease", &self.lease).finish_non_exhaustive()
    }
}
