//! The identity of a sharded locker, which is stored once per session.
//!
//! It can't be in the entries, because the storage format allows nothing after the epoch in a sharded entry.

use std::{collections::HashMap, sync::Arc};

use etcd_client::{GetOptions, PutOptions, Txn, TxnOp};
use futures_util::future::try_join_all;
use lock_core::{
    Result,
    backend::restart_timeout,
    inspect::{Identity, LockHolder},
};

use crate::{client::endpoints::Server, protocol::slot::value, store::EtcdStore};

impl EtcdStore {
    /// Stores the identity for the new session `lease`, if the locker is sharded and has a name. Only fails if another
    /// attempt may succeed.
    pub(crate) async fn name_session(&self, lease: i64) -> Result<()> {
        let Some(identity) = self.name.as_ref().filter(|_| self.prefix.by_slot) else { return Ok(()) };
        let put = |server: Arc<Server>| {
            let options = PutOptions::new().with_lease(lease);
            let put = TxnOp::put(self.prefix.session_name(lease), identity.to_text(), Some(options));
            async move { server.kv.clone().txn(Txn::new().and_then([put])).await }
        };
        match self.client.background().send(put).await.into_result() {
            Err(error) if !error.is_transient() => {
                tracing::warn!(%error, "cannot store the name of this process on the server; others may not see it");
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// If the locker is sharded, gives each holder the identity of its lease.
    pub(crate) async fn identify(&self, holders: &mut [(LockHolder, i64)]) -> Result<()> {
        if !self.prefix.by_slot {
            return Ok(());
        }
        let mut by_lease: HashMap<i64, Vec<&mut LockHolder>> = HashMap::new();
        for (holder, lease) in holders {
            by_lease.entry(*lease).or_default().push(holder);
        }
        restart_timeout();
        let mut reads = Vec::new();
        for (lease, holders) in by_lease {
            reads.push(self.identify_session(lease, holders));
        }
        try_join_all(reads).await.map(drop)
    }

    async fn identify_session(&self, lease: i64, holders: Vec<&mut LockHolder>) -> Result<()> {
        let found = self.get(&self.prefix.session_name(lease), GetOptions::new()).await?;
        let identity: Option<Identity> = found.kvs().first().and_then(|found| Identity::parse(&value(found)));
        holders.into_iter().for_each(|holder| holder.identity.clone_from(&identity));
        Ok(())
    }
}
