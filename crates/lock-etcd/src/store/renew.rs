//! Opens, renews and revokes the lease of a session. One renewal covers all locks of the session.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use etcd_client::{LeaseGrantOptions, LeaseGrantResponse};
use futures_util::{FutureExt, future::join};
use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{BootInstant, Renewal, with_timeout},
};

use crate::{
    client::{cluster_id, endpoints::Server, watch::Watches},
    protocol::{
        lease_id::{Purpose, seconds, whole_seconds},
        txn,
    },
    store::{EtcdStore, Fence, Session, name_pool::NamePool},
};

impl EtcdStore {
    /// Opens a session, and returns it with its TTL.
    pub(super) async fn open_session(&self) -> Result<(Session, Duration)> {
        let timeout = self.timing.request_timeout();
        // If the response to a grant is lost, the lease has no keys and expires by itself.
        let is_granted = AtomicBool::new(false);
        let opened = with_timeout(timeout, self.grant_session(&is_granted).map(Ok)).await;
        opened.map_err(|_| self.open_timeout_error(timeout, is_granted.load(Ordering::Relaxed)))?
    }

    pub(super) fn open_timeout_error(&self, timeout: Duration, is_granted: bool) -> Error {
        if self.timing.request_timeout() < Options::MIN_TTL {
            // Such a short timeout can expire even if the servers are healthy.
            return Error::no_response(self.timing.request_timeout());
        }
        let mut message = if is_granted {
            format!(
                "cannot connect to etcd: the first lease renewal timed out after {timeout:?}; the server may be \
                 overloaded, or it may be etcd's gRPC proxy, which is not supported"
            )
        } else {
            format!(
                "cannot connect to etcd: no session was opened within {timeout:?}; check that the endpoints are \
                 reachable and that etcd listens on them"
            )
        };
        lock_core::__private::note_paused_time(&mut message);
        Error::new(ErrorKind::Unavailable, message)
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
        let (renewed, named) = join(endpoints.renew_lease(lease), self.name_session(lease)).await;
        let renewed = renewed.into_result()?;
        named?;
        let renewed = seconds(renewed.ttl());
        if ttl.min(renewed).is_zero() {
            let message = "the server granted a lease with a TTL of zero";
            return Err(Error::new(ErrorKind::Unexpected, message));
        }
        identity.record_renewal(lease, sent);
        let watches = Watches::spawn(Arc::clone(endpoints), &self.runtime);
        let fence = Arc::new(Fence { name: fence, lease, revision: AtomicI64::new(0) });
        let session = Session { lease, fence, watches, names: NamePool::default() };
        Ok((session, self.effective_ttl(ttl.min(renewed))))
    }

    pub(super) async fn renew_session(&self, session: &Session) -> Result<Renewal> {
        let sent = cluster_id::now();
        let reply = self.client.background().renew_with_quorum(session.lease, &session.watches).await;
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
}
