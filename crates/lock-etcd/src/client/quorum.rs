//! Checks that the member in use is up to date, before the renewal of a session counts.
//!
//! A follower whose disk has stalled still forwards renewals to the leader, but its watches report nothing. Its holders
//! would miss an eviction, and keep extending their deadlines. Such a member can't serve a quorum read. `progress.rs`
//! then checks that the watches are as recent as that read.

use std::{future, pin::pin, sync::Arc};

use etcd_client::{GetOptions, KvClient, LeaseKeepAliveResponse};
use futures_util::future::{Either, select};
use lock_core::backend::restart_timeout;
use tokio::time;

use crate::{
    client::{
        endpoints::{Endpoints, Reply, Server},
        hedge::{self, Attempt},
        watch::Watches,
    },
    error::{ErrorClass, Failure},
};

impl Endpoints {
    /// Like [`renew_lease`](Self::renew_lease), but only succeeds once `watches` have caught up with a quorum read.
    pub(crate) async fn renew_with_quorum(
        self: &Arc<Self>,
        lease: i64,
        watches: &Watches,
    ) -> Reply<LeaseKeepAliveResponse> {
        let server = || self.last_server().expect("a session is opened through a server");
        // This normally completes first, because a renewal takes two round trips. The second one checks the watches.
        let read = pin!(async {
            match self.read_with_quorum(server().kv.clone()).await {
                Ok(revision) => watches.check(revision),
                Err(_) => future::pending().await,
            }
        });
        let (reply, read) = match select(read, pin!(self.renew_lease(lease))).await {
            Either::Left((check, renewal)) => (renewal.await, Either::Left(future::ready(check))),
            Either::Right((reply, read)) => (reply, Either::Right(read)),
        };
        if !reply.result.as_ref().is_ok_and(|renewed| renewed.ttl() > 0) {
            return reply;
        }
        // The renewal may have caused a failover.
        let server = server();
        let check = tokio::select! {
            biased;
            check = read => check,
            found = self.find_updated_member(&server) => match found {
                Ok(revision) => watches.check(revision),
                Err(failure) => return reply.with(Err(failure)),
            },
        };
        restart_timeout();
        check.passed().await;
        reply
    }

    /// Sends a quorum read to `server`, and while that is overdue, also to the following endpoints.
    ///
    /// Unlike other requests, this only causes a failover once another endpoint has proven to be faster. Otherwise,
    /// idle holders would keep moving their watches between the members of a slow cluster.
    async fn find_updated_member(&self, server: &Server) -> Result<i64, Failure> {
        let read_elsewhere = async |generation| {
            let client = self.connect(self.endpoint(generation), &Attempt::new(&self.hedge_delay)).await?;
            let revision = self.read_with_quorum(client.kv_client()).await?;
            restart_timeout();
            // When a stall of the whole cluster ends, all members respond at about the same time.
            time::sleep(self.hedge_delay.get() / 2).await;
            tracing::debug!(server = &*server.name, "this member is lagging; using another endpoint");
            self.advance_to(generation);
            Ok(revision)
        };
        let read_elsewhere = &read_elsewhere;
        let read = |index: usize, attempt: Arc<Attempt>| async move {
            let mut read = pin!(match u64::try_from(index).expect("a few") {
                0 => Either::Left(self.read_with_quorum(server.kv.clone())),
                steps => Either::Right(read_elsewhere(server.generation + steps)),
            });
            let in_time = attempt.wait_until_overdue(read.as_mut()).await;
            if !matches!(in_time, Some(Ok(_))) && self.has_attempt_after(index) {
                attempt.request_next();
            }
            match in_time {
                Some(result) => result,
                None => read.await,
            }
        };
        hedge::race(&self.hedge_delay, read, Result::is_ok).await
    }

    /// Succeeds once the member has applied all writes that were committed before this call. Returns its revision, or 0
    /// if it has rejected the read.
    async fn read_with_quorum(&self, mut client: KvClient) -> Result<i64, Failure> {
        let attempt = Attempt::new(&self.hedge_delay);
        let read = client.get(self.identity.name.as_str(), Some(GetOptions::new().with_count_only()));
        let revision = match read.await.map_err(Failure::from) {
            Ok(found) => found.header().map_or(0, |header| header.revision()),
            // etcd only checks the token and the permissions after it has caught up, so this read needs neither.
            Err(failure) if failure.class() == ErrorClass::Rejected => 0,
            Err(failure) => return Err(failure),
        };
        attempt.record_response();
        Ok(revision)
    }
}
