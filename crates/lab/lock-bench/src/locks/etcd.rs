//! etcd's lock RPC, and the bare protocol: a transaction to acquire and a delete to release.

use anyhow::{Result, ensure};
use etcd_client::{Client, Compare, CompareOp, LockOptions, PutOptions, Txn, TxnOp};

use super::subject_for;
use crate::{
    load::Lock,
    subject::{Role, Subject},
};

/// Long enough that the lease needs no renewal during a case.
const LEASE_SECONDS: i64 = 600;

pub(super) fn subjects(urls: &[String]) -> Vec<Subject> {
    let connect = |is_bare| {
        move |urls: Vec<String>| async move {
            let mut client = Client::connect([&urls[0]], None).await?;
            let lease = client.lease_grant(LEASE_SECONDS, None).await?.id();
            Ok(LeasedClient { client, lease, is_bare })
        }
    };
    let mut rpc = subject_for(urls, "etcd's lock RPC", Role::OtherLibrary, connect(false));
    // The RPC identifies a holder by its lease, so tasks that share a client wouldn't exclude each other.
    rpc.can_share_client = false;
    vec![subject_for(urls, "put if absent, delete", Role::BareProtocol, connect(true)), rpc]
}

/// A client with a lease.
struct LeasedClient {
    client: Client,
    lease: i64,
    is_bare: bool,
}

impl Lock for LeasedClient {
    type Held<'a> = Vec<u8>;

    async fn acquire(&self, key: &'static str) -> Result<Vec<u8>> {
        if !self.is_bare {
            let options = LockOptions::new().with_lease(self.lease);
            let response = self.client.lock_client().lock(format!("rpc/{key}"), Some(options)).await?;
            return Ok(response.key().to_vec());
        }
        let name = format!("floor/{key}");
        let put = TxnOp::put(&*name, "", Some(PutOptions::new().with_lease(self.lease)));
        let absent = Compare::create_revision(&*name, CompareOp::Equal, 0);
        let response = self.client.kv_client().txn(Txn::new().when([absent]).and_then([put])).await?;
        ensure!(response.succeeded(), "the floor does not wait, and {key} was taken");
        Ok(name.into())
    }

    async fn release(&self, held: Self::Held<'_>) -> Result<()> {
        if self.is_bare {
            self.client.kv_client().delete(held, None).await?;
        } else {
            self.client.lock_client().unlock(held).await?;
        }
        Ok(())
    }

    async fn close(&self) {
        // If this fails, the lease expires by itself.
        let _ = self.client.clone().lease_revoke(self.lease).await;
    }
}
