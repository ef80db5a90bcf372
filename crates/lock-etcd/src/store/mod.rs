//! The lock algorithm. Each key has a queue of entries, ordered by their create revisions.
//!
//! A claim appends an entry to the queue, attached to the lease of its session. The first entry holds the lock, and its
//! create revision is the fencing token. Each waiter only watches the entry directly ahead of its own.
//!
//! A reader follows the same protocol, but only considers the writers in the queue. A writer considers all entries, and
//! reads the queue again whenever its predecessor is gone, unless that was the only entry ahead of it.
//!
//! The client retries a request that gets no response, so the original may still be executed later, even after the
//! claim's cleanup. `release.rs` and `name_pool.rs` explain what makes such delayed requests harmless.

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
        EtcdClient,
        cluster_id::{self, ClusterIdentity},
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
        acquire::{Fence, PendingAcquire},
        entry::{Entry, token},
        name_pool::NamePool,
    },
};

/// Stores each lock as a queue in an etcd cluster. Applications use it through [`EtcdLocker`](crate::EtcdLocker).
pub struct EtcdStore {
    pub(crate) client: Arc<EtcdClient>,
    pub(crate) prefix: Prefix,
    pub(crate) timing: LeaseTiming,
    /// The identity that is stored in each entry, if the locker has a name.
    pub(crate) name: Option<lock_core::Identity>,
    runtime: Handle,
}

/// An etcd lease. When it expires, etcd deletes all queue entries that are attached to it.
pub struct Session {
    pub(crate) lease: i64,
    pub(crate) fence: Arc<Fence>,
    watches: Watches,
    pub(crate) names: NamePool,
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
        let prefix = Prefix::new(options.prefix())?;
        let runtime = background_runtime()?;
        let identity = ClusterIdentity::new(prefix.identity(), options.is_inspect_only());
        let client = Arc::new(EtcdClient::new(target, identity, &timing, &runtime, prefix.fence(0)));
        Ok(Self { client, prefix, timing, name: options.identity(), runtime })
    }

    /// Fails if the endpoints belong to different clusters. Endpoints that don't respond within half of the request
    /// timeout are checked later.
    pub(crate) async fn check_endpoints(&self) -> Result<()> {
        // This gets a whole TTL, because many clients may start together, and servers check passwords sequentially.
        let authenticated = time::timeout(self.timing.ttl(), self.client.background().authenticate()).await;
        authenticated.unwrap_or(Ok(()))?;
        let timeout = self.timing.request_timeout() / 2;
        // Connect now, so that the first acquire doesn't have to. If this times out, that acquire tries again.
        let connect = time::timeout(timeout, self.client.for_caller().current());
        let (checked, _) = tokio::join!(self.client.background().check_all(timeout), connect);
        checked?;
        let identity: &ClusterIdentity = &self.client.background().identity;
        if identity.is_inspect_only {
            // No session will be opened, so only this reports wrong endpoints or credentials.
            let timeout = self.timing.request_timeout();
            let response = time::timeout(timeout, self.get(&identity.name, GetOptions::new())).await;
            response.unwrap_or_else(|_| Err(Error::no_response(timeout))).map_err(Error::without_effect)?;
        }
        Ok(())
    }

    pub(crate) async fn queue(&self, key: &Key) -> Result<Vec<QueueEntry>> {
        let queue = self.prefix.queue(key);
        let request = self.get(&queue, txn::oldest_first().with_keys_only());
        let timeout = self.timing.request_timeout();
        let found = time::timeout(timeout, request).await.map_err(|_| Error::no_response(timeout))??;
        let entry = |entry: &etcd_client::KeyValue| {
            let name: String = txn::name_of(entry);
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
        let reply = self.client.for_caller().send(|server| {
            let options = options.clone();
            async move { server.kv.clone().get(name, Some(options)).await }
        });
        reply.await.into_result()
    }

    pub(crate) async fn transact(&self, transaction: impl Fn() -> Txn) -> Reply<TxnResponse> {
        self.client.transact(transaction).await
    }

    /// Caps the granted TTL at the requested one. A member can round a TTL up to its own minimum, but the next leader
    /// may have a lower minimum.
    fn effective_ttl(&self, granted: Duration) -> Duration {
        granted.min(seconds(whole_seconds(self.timing.ttl())))
    }

    pub(crate) async fn grant_lease(&self, ttl: i64, purpose: Purpose) -> Result<LeaseGrantResponse> {
        // The lease ID is random, so that it doesn't exist in any other cluster.
        let options = || LeaseGrantOptions::new().with_id(purpose.random_id());
        let request = self
            .client
            .background()
            .send(|server| async move { server.lease.clone().grant(ttl, Some(options())).await });
        request.await.into_result()
    }

    pub(crate) async fn revoke(&self, lease: i64) {
        let revoked = self
            .client
            .background()
            .send(|server| async move { server.lease.clone().revoke(lease).await })
            .await;
        if let Err(error) = revoked.into_result() {
            tracing::debug!(lease, %error, "cannot close a session; it will expire after its TTL");
        }
    }

    async fn record(&self, key: &Key) -> Result<Option<String>> {
        let record = self.prefix.record(key);
        let found = self.transact(|| txn::read_all(iter::once(&*record))).await.into_result()?;
        Ok(txn::gets(&found).first().and_then(|found| found.kvs().first()).map(value))
    }

    /// Updates the time in the entry of a named locker that has waited, so that operators see when it got the lock.
    /// This happens in the background, because the lock doesn't depend on it.
    fn record_grant(&self, session: &Session, entry: &Entry) {
        if self.name.is_none() || entry.slot.is_some() {
            return;
        }
        let rewrite = txn::rewrite(&entry.name, entry.created, session.lease, &self.holder_info());
        let endpoints = Arc::clone(self.client.background());
        self.runtime.spawn(async move {
            if let Err(error) = endpoints.transact(|| rewrite.clone()).await.into_result() {
                tracing::debug!(%error, "cannot store the time of a grant; the lock's age will include the wait");
            }
        });
    }

    /// Opens a session. Sets `is_granted` when only the first renewal is left to do.
    async fn grant_session(&self, is_granted: &AtomicBool) -> Result<(Session, Duration)> {
        let granted = self.grant_lease(whole_seconds(self.timing.ttl()), Purpose::Session).await?;
        let lease = granted.id();
        let ttl = seconds(granted.ttl());
        // etcd grants a lease to any user, even without permission to read and write under the prefix. If this read and
        // the renewal both succeed after the grant, the lease belongs to the known cluster.
        let endpoints = self.client.background();
        let identity = &endpoints.identity;
        let fence = self.prefix.fence(lease);
        let read = |server: Arc<Server>| {
            let read = txn::read_as_writer(&identity.name, &fence);
            async move { server.kv.clone().txn(read).await }
        };
        let reply = endpoints.send_until(read, |found| identity.check_id(found)).await;
        if let Err(error) = reply.into_result() {
            if !error.is_transient() {
                self.revoke(lease).await;
            }
            return Err(error);
        }
        is_granted.store(true, Ordering::Relaxed);
        let sent = cluster_id::now();
        let renewed = endpoints.send(|server| renew_lease(server, lease)).await.into_result()?;
        let renewed = seconds(renewed.ttl());
        if ttl.min(renewed).is_zero() {
            let message = "the server granted a lease with a TTL of zero";
            return Err(Error::new(ErrorKind::Unexpected, message));
        }
        identity.record_renewal(lease, sent);
        let (watches, commands) = Watches::new();
        self.runtime.spawn(watch::serve(commands, Arc::clone(endpoints)));
        let fence = Arc::new(Fence { name: fence, lease, revision: AtomicI64::new(0) });
        let session = Session { lease, fence, watches, names: NamePool::default() };
        Ok((session, self.effective_ttl(ttl.min(renewed))))
    }
}

/// Renews a lease. The response contains the TTL that the leader has granted.
pub(crate) async fn renew_lease(
    server: Arc<Server>,
    lease: i64,
) -> Result<LeaseKeepAliveResponse, etcd_client::Error> {
    let mut client = server.lease.clone();
    // The client library doesn't return the TTL from the first keep-alive response, so a second request is needed.
    let (mut keeper, mut responses) = client.keep_alive(lease).await?;
    keeper.keep_alive().await?;
    let closed = || etcd_client::Error::LeaseKeepAliveError("the stream was closed".to_owned());
    responses.message().await?.ok_or_else(closed)
}

impl QueueStore for EtcdStore {
    type Session = Session;
    type Entry = Entry;

    const KEEPS_RECORDS: bool = true;
    const SUPPORTS_SHARED: bool = true;

    async fn open(&self) -> Result<(Session, Duration)> {
        let timeout = self.timing.request_timeout();
        // If the response to a grant is lost, the lease has no keys and expires by itself.
        let is_granted = AtomicBool::new(false);
        time::timeout(timeout, self.grant_session(&is_granted)).await.unwrap_or_else(|_| {
            if timeout < Options::MIN_TTL {
                // Such a short timeout can expire even if the servers are healthy.
                return Err(Error::no_response(timeout));
            }
            let message = if is_granted.load(Ordering::Relaxed) {
                format!(
                    "cannot connect to etcd: the first lease renewal timed out after {timeout:?}; the server \
                     may be overloaded, or it may be etcd's gRPC proxy, which is not supported"
                )
            } else {
                format!(
                    "cannot connect to etcd: no session was opened within {timeout:?}; check that the \
                     endpoints are reachable and that etcd listens on them"
                )
            };
            Err(Error::new(ErrorKind::Unavailable, message))
        })
    }

    async fn keep_alive(&self, session: &Session) -> Result<Renewal> {
        let sent = cluster_id::now();
        let reply = self.client.background().send(|server| renew_lease(server, session.lease)).await;
        self.client.background().refresh_token_if_due(BootInstant::now());
        match reply.result {
            Ok(renewed) if renewed.ttl() <= 0 => Ok(Renewal::NotOwner),
            Ok(renewed) => {
                self.client.background().identity.record_renewal(session.lease, sent);
                Ok(Renewal::Extended(self.effective_ttl(seconds(renewed.ttl()))))
            }
            Err(failure) if failure.is_lease_not_found() => Ok(Renewal::NotOwner),
            Err(_) => reply.into_result().map(|_| Renewal::NotOwner),
        }
    }

    async fn close(&self, session: &Session) {
        self.revoke(session.lease).await;
    }

    async fn enter(&self, session: &Session, claim: &Claim) -> Result<Entered<Entry>> {
        let stem: String = self.prefix.stem(claim);
        let enter = |name, slot: Option<OpenSlot>| {
            // Earlier versions can't parse anything after the epoch in a sharded entry.
            let value = slot.as_ref().map_or_else(|| self.holder_info(), OpenSlot::value);
            let client = Arc::clone(&self.client);
            let fence = Arc::clone(&session.fence);
            let claim = claim.clone();
            let owner = claim.owner();
            let ticket: Option<String> = claim.ticket().map(|id| self.prefix.ticket(claim.key(), id));
            let start = |attempt| {
                Box::pin(acquire::enter(client, fence, (name, value), claim, slot, ticket, attempt))
                    as BoxFuture<_>
            };
            PendingAcquire::new(&session.names, owner, &self.runtime, start).outcome()
        };
        if let Some(slot) = claim.slot() {
            // A migrating lock is identified by its owner ID on every cluster.
            let slot = OpenSlot::new(&self.prefix, slot);
            return enter(names::entry(&stem, claim.owner()), Some(slot)).await;
        }
        let name = session.names.take(&stem, claim.owner());
        let entered = enter(name, None).await;
        let is_settled = match &entered {
            Ok(Entered::Queued { .. } | Entered::SessionOver | Entered::Busy(Effect::None)) => true,
            Err(error) => error.effect() == Effect::None,
            // The cleanup needs the name.
            _ => false,
        };
        if is_settled {
            // If the caller wasn't polled for a long time, a cleanup may already have taken the name.
            match (&entered, session.names.settle(claim.owner())) {
                (Ok(Entered::Busy(_)), Some(name)) => session.names.recycle(name),
                (Ok(Entered::Queued { entry, .. }), None) => {
                    entry.needs_condition.store(true, Ordering::Relaxed)
                }
                _ => {}
            }
        }
        entered
    }

    /// Waits on the session's watch stream until the predecessor is gone, without polling.
    ///
    /// The read that follows is needed even if the predecessor was first. etcd doesn't order the events of different
    /// watches, so the waiter may not have been notified yet that its own entry was deleted earlier (model W15).
    async fn advance(&self, session: &Session, entry: &Entry, predecessor: &Predecessor) -> Result<Position> {
        let gone = session.watches.watch(&predecessor.name, entry.created, entry.is_near).gone().await?;
        let since = gone.max(entry.created);
        let response = if predecessor.is_first {
            self.client
                .read_since(since, |serializable| {
                    txn::read_entry(&entry.name, entry.slot.as_ref(), serializable)
                })
                .await?
        } else {
            let read = |serializable| {
                txn::read_position(&entry.name, entry.created, entry.slot.as_ref(), serializable)
            };
            self.client.read_since(since, read).await?
        };
        let position = txn::position(&response, entry.created, entry.slot.as_ref())?;
        if position == Position::First {
            self.record_grant(session, entry);
        }
        Ok(position)
    }

    async fn gone(&self, session: &Session, entry: &Entry) {
        // A holder that isn't allowed to watch still holds the lock, and the permission may be restored.
        while session.watches.watch_held(&entry.name, entry.created, session.lease).gone().await.is_err() {
            time::sleep(self.client.background().max_retry_delay()).await;
        }
    }

    async fn leave(&self, session: &Session, claim: &Claim, entry: Option<&Entry>) -> Result<Released> {
        self.leave_queue(session, claim, entry).await
    }

    async fn verify(&self, session: &Session, entry: &Entry) -> Result<bool> {
        let reply = self.transact(|| txn::verify(&entry.name, entry.created, session.lease)).await;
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
        let reply = self.transact(|| txn::write_record(&record, held(), text)).await;
        // etcd may detect that its database is full only after it has written the record.
        let may_be_written = reply.result.as_ref().is_err_and(Failure::is_out_of_space);
        let effect = if may_be_written { Effect::Possible } else { reply.effect };
        let response = reply.into_result().map_err(|error| match effect {
            Effect::Possible => error.with_effect(effect),
            _ => error,
        });
        match (response?.succeeded(), effect) {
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
