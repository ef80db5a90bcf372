//! Which cluster an endpoint leads to. Two clusters would both grant one lock.
//!
//! etcd's own number of a cluster is a hash of the cluster's first settings, and the same for all servers that were
//! started alone without flags. So the first client writes a random id below the prefix, and each new connection and
//! each new session begins with a look at the id. In between no look is needed: every grant needs the lease of the
//! session, and the lease has a random number that no other cluster knows.

use std::{
    sync::{
        Arc, Once, OnceLock,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::SystemTime,
};

use etcd_client::{Client, GetOptions, GetResponse, ResponseHeader, TxnResponse};
use lock_core::{
    Error, ErrorKind,
    backend::{FORMAT, check_format},
};
use parking_lot::Mutex;

use crate::{error::Failure, protocol::txn};

/// What the client knows of the cluster that all endpoints must belong to.
pub(crate) struct Identity {
    pub(crate) name: String,
    /// Whether the client only inspects locks. It then writes neither the ID nor the format.
    pub(crate) is_inspect_only: bool,
    /// Limits the warning about an old release to one for all members and connections.
    pub(crate) version_warning: Once,
    id: Mutex<Option<Arc<str>>>,
    /// etcd's own number of the cluster.
    number: OnceLock<u64>,
    /// The lease of the last session; 0 before the first.
    lease: AtomicI64,
    /// When the last successful renewal was sent, by the clock that also dates the ids.
    seen: AtomicU64,
}

/// What the cluster keeps below the prefix besides the locks.
pub(crate) struct Kept {
    pub(crate) id: Option<Arc<str>>,
    has_format: bool,
}

/// Returns the date for an id, in milliseconds.
pub(crate) fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

impl Identity {
    pub(crate) fn new(name: String, is_inspect_only: bool) -> Self {
        let (id, number, lease, seen) = Default::default();
        Self { name, is_inspect_only, version_warning: Once::new(), id, number, lease, seen }
    }

    /// Notes that the cluster renewed the session `lease`, as a request from the time `sent` asked.
    pub(crate) fn set_seen(&self, lease: i64, sent: u64) {
        self.lease.store(lease, Ordering::Relaxed);
        self.seen.store(sent, Ordering::Relaxed);
    }

    /// Checks that an answer comes from the same cluster as the first answer, as far as etcd's number tells. A
    /// connection may be renewed unseen, and then lead to another cluster.
    pub(crate) fn check_number(&self, header: Option<&ResponseHeader>) -> Result<(), Failure> {
        let Some(told) = header.map(ResponseHeader::cluster_id) else { return Ok(()) };
        if told == 0 {
            let message = "this endpoint is etcd's gRPC proxy, which is not supported; connect directly to \
                           the cluster's members";
            return Err(Failure::Own(Error::new(ErrorKind::UnsafeConfig, message)));
        }
        let known = *self.number.get_or_init(|| told);
        if known == told { Ok(()) } else { Err(two_clusters(&format!("{told:x}"), &format!("{known:x}"))) }
    }

    /// Checks that a look found the known id. If not, the next connection tells why.
    pub(crate) fn check_id(&self, answer: &TxnResponse) -> Result<(), Failure> {
        let found = txn::gets(answer).first().and_then(id);
        if found.is_some() && found == *self.id.lock() {
            return Ok(());
        }
        let message =
            "the cluster ID under the prefix has changed; it is checked again on the next connection";
        Err(Failure::Own(Error::new(ErrorKind::Unavailable, message)))
    }

    /// Returns the name of the key that contains the number of the format. Each look at the id finds this key too.
    fn format(&self) -> String {
        format!("{}.format", self.name)
    }

    /// Checks that `client` leads to the known cluster, or gets to know the cluster. `is_elsewhere` tells whether
    /// another endpoint has the known id.
    pub(crate) async fn recognise(
        &self,
        client: &Client,
        is_elsewhere: impl AsyncFnOnce(Arc<str>) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let known = self.id.lock().clone();
        // The answer of one member will do, so that no leader is needed.
        if known.is_some() && self.read(client, true).await?.id == known {
            return Ok(());
        }
        let Kept { id: mut found, has_format } = self.read(client, false).await?;
        if let Some(known) = &known
            && found.as_ref() != Some(known)
            && !self.is_session_known(client).await?
        {
            let is_old = found.as_deref().is_some_and(|found| !self.is_new(found));
            if is_old || is_elsewhere(Arc::clone(known)).await? {
                return Err(two_clusters(found.as_deref().unwrap_or("one without an ID"), known));
            }
            tracing::warn!("etcd has lost its data, including all locks");
        }
        if found.is_none() && !self.is_inspect_only {
            let fresh = || format!("{:032x} {}", rand::random::<u128>(), now()).into();
            let id = known.clone().unwrap_or_else(fresh);
            let written = client.kv_client().txn(txn::write_once(&self.name, &id)).await?;
            found = txn::gets(&written).first().map_or(Some(id), self::id);
        }
        let write_format = || txn::write_once(&self.format(), &FORMAT.to_string());
        // A cluster that takes no number, for want of space or of rights, takes no locks in any format either.
        if !has_format
            && !self.is_inspect_only
            && let Ok(written) = client.kv_client().txn(write_format()).await
            && let Some(format) = txn::gets(&written).first().and_then(id)
        {
            check_format(&format).map_err(Failure::Own)?;
        }
        let mut present = self.id.lock();
        match (&*present, &found) {
            // Another endpoint told its id meanwhile.
            (Some(present), Some(found)) if known.is_none() && present != found => {
                Err(two_clusters(found, present))
            }
            _ => {
                *present = found;
                Ok(())
            }
        }
    }

    /// Returns whether `id` was written after the known cluster was last seen. The first client after a loss of all
    /// data writes such an id. An older id belongs to another cluster, which existed at the same time as the known
    /// cluster.
    fn is_new(&self, id: &str) -> bool {
        let written = id.rsplit(' ').next().and_then(|written| written.parse().ok());
        written.is_some_and(|written: u64| written > self.seen.load(Ordering::Relaxed))
    }

    /// Returns the id and the format in the cluster that `client` leads to. With `local`, one member answers alone.
    /// Refuses a cluster whose locks are kept in a later format.
    pub(crate) async fn read(&self, client: &Client, local: bool) -> Result<Kept, Failure> {
        let options = GetOptions::new().with_prefix();
        let options = if local { options.with_serializable() } else { options };
        let found = client.kv_client().get(self.name.as_str(), Some(options)).await?;
        self.check_number(found.header())?;
        let value = |name: &str| {
            let found = found.kvs().iter().find(|found| found.key() == name.as_bytes())?;
            Some(String::from_utf8_lossy(found.value()))
        };
        let format = value(&self.format());
        format.as_deref().map_or(Ok(()), check_format).map_err(Failure::Own)?;
        Ok(Kept { id: value(&self.name).map(Into::into), has_format: format.is_some() })
    }

    /// Returns whether the last session belongs to the cluster that `client` leads to. If so, only the id was deleted.
    async fn is_session_known(&self, client: &Client) -> Result<bool, Failure> {
        let lease = self.lease.load(Ordering::Relaxed);
        Ok(lease != 0 && client.lease_client().time_to_live(lease, None).await?.ttl() > 0)
    }
}

fn id(found: &GetResponse) -> Option<Arc<str>> {
    found.kvs().first().map(|found| String::from_utf8_lossy(found.value()).into())
}

fn two_clusters(told: &str, known: &str) -> Failure {
    let message = format!(
        "the endpoints belong to different clusters, {told} and {known}, which could both grant the same \
         lock; list the members of only one cluster"
    );
    Failure::Own(Error::new(ErrorKind::UnsafeConfig, message))
}
