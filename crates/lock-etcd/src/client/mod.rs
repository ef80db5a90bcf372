//! Which threads drive the connection that a request goes over, and which requests go together.

pub(crate) mod auth;
pub(crate) mod batch;
pub(crate) mod cluster_id;
pub(crate) mod endpoints;
pub(crate) mod version;
pub(crate) mod watch;

use std::sync::Arc;

use etcd_client::{Txn, TxnResponse};
use lock_core::{
    Key, Result,
    backend::{Batches, LeaseTiming, PerRuntime},
};
use tokio::runtime::Handle;

use crate::{
    client::{
        auth::Login,
        batch::{DeniedKeys, Part},
        cluster_id::Identity,
        endpoints::{Reply, Servers},
    },
    config::Target,
    error::Failure,
    protocol::txn::{self, Answered},
};

/// The endpoints of the cluster, reached from the background runtime and from the caller's runtime.
pub(crate) struct Lanes {
    /// The caller's runtime has its own connection, because waking another thread twice would cost an uncontended
    /// acquire a tenth of its time.
    servers: PerRuntime<Arc<Servers>>,
    /// Claims that enter queues, and first deletions of entries.
    batches: Arc<Batches<Arc<Part>, Reply<Answered>>>,
    denied: DeniedKeys,
}

impl Lanes {
    /// `unused` is a name that no key has.
    pub(crate) fn new(
        target: Target,
        identity: Identity,
        timing: &LeaseTiming,
        background: &Handle,
        unused: String,
    ) -> Self {
        let (identity, login) = (Arc::new(identity), Login::of(&target, background));
        let servers: PerRuntime<Arc<Servers>> = PerRuntime::new(background).map(|runtime| {
            Arc::new(Servers::new(target.clone(), login.clone(), Arc::clone(&identity), timing, runtime))
        });
        let batches = batch::batches(servers.background(), background, timing.request_timeout(), unused);
        Self { servers, batches, denied: DeniedKeys::default() }
    }

    /// Returns the endpoints for sessions, notifications and cleanup, which must not wait for application threads.
    pub(crate) fn background(&self) -> &Arc<Servers> {
        self.servers.background()
    }

    /// Returns the endpoints for a request that is sent here and now.
    pub(crate) fn here(&self) -> &Arc<Servers> {
        self.servers.caller_if_current().unwrap_or(self.background())
    }

    pub(crate) async fn ask(&self, transaction: impl Fn() -> Txn) -> Reply<TxnResponse> {
        self.here().transact(transaction).await
    }

    /// Sends a transaction, in one request with those of other queues unless little else is under way.
    pub(crate) async fn ask_with_others(&self, key: &Key, part: Part) -> Reply<Answered> {
        let part = Arc::new(part);
        let alone = async {
            part.set_sent();
            batch::send_one(self.here(), || part.transaction()).await
        };
        self.with_others(key, || Arc::clone(&part), |answered| answered, alone).await
    }

    /// Deletes an entry in the same way, and returns whether it was there. Alone, that takes no transaction, which
    /// would cost the server more.
    pub(crate) async fn delete_with_others(&self, key: &Key, name: &str) -> Reply<bool> {
        let part = || {
            let make = Box::new(txn::delete);
            Arc::new(Part { entry: name.to_owned(), make, writes: false, is_sent: None })
        };
        self.with_others(key, part, |left| txn::left(&left.answer), self.delete_alone(name)).await
    }

    async fn with_others<T>(
        &self,
        key: &Key,
        part: impl FnOnce() -> Arc<Part>,
        read: impl FnOnce(Answered) -> T,
        alone: impl Future<Output = Reply<T>>,
    ) -> Reply<T> {
        let _alone = if self.denied.has(key) {
            None
        } else {
            match self.batches.submit(Some(key.as_str()), part).await {
                Ok(reply) => return reply.map(read),
                Err(alone) => Some(alone),
            }
        };
        let reply = alone.await;
        if reply.result.as_ref().is_err_and(Failure::is_denied) {
            self.denied.note(key);
        }
        reply
    }

    /// Asks one server, whose answer will do if it is not older than `since`, because a deleted entry stays deleted. If
    /// the answer is older, asks a majority.
    pub(crate) async fn look(&self, since: i64, transaction: impl Fn(bool) -> Txn) -> Result<TxnResponse> {
        let answer = self.ask(|| transaction(true)).await.into_result()?;
        // After a move to another endpoint, the answer may be older than what the endpoint before told.
        if txn::revision(&answer) >= since {
            return Ok(answer);
        }
        self.ask(|| transaction(false)).await.into_result()
    }

    /// Deletes an entry by a request that is no transaction, and returns whether it was there. If the database is
    /// full, etcd before 3.4.20 and 3.5.7 refuses all transactions.
    pub(crate) async fn delete_alone(&self, name: &str) -> Reply<bool> {
        let deleting = self.here().ask(|server| {
            let name = name.to_owned();
            async move { server.kv.clone().delete(name, None).await }
        });
        deleting.await.map(|answer| answer.deleted() > 0)
    }
}
