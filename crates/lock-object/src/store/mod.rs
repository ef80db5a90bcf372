//! Stores the record of each key as one object.
//!
//! The `lock-register` crate implements the lock on top of these requests. See `store/acquire.rs`, `store/renew.rs`,
//! `store/release.rs` and `store/wait.rs` in that crate.

pub(crate) mod check;

use futures_util::future::try_join_all;
use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::{BootInstant, restart_timeout},
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use lock_register::{Page, Register, State, Versioned};
use object_store::{UpdateVersion, path::Path};
use tokio::sync::Semaphore;

use crate::{
    client::{Client, Object, PAGE_SIZE},
    protocol::Names,
};

pub(crate) const CAPABILITIES: Capabilities =
    Capabilities::new(Scope::Servers, Waiting::Polling, TokenOrder::ServerData)
        .with_runs()
        .with_listing_and_breaking();

/// The [`Register`] behind an [`ObjectLocker`](crate::ObjectLocker). Applications don't use it directly.
#[derive(Debug)]
pub struct ObjectRegister {
    pub(crate) client: Client,
    pub(crate) names: Names,
    /// Limits the connections of concurrent listings, each of which reads a whole page of objects.
    listing_reads: Semaphore,
}

impl ObjectRegister {
    pub(crate) fn new(client: Client, names: Names) -> Self {
        Self { client, names, listing_reads: Semaphore::new(2 * PAGE_SIZE) }
    }

    async fn read_object(&self, object: &Path) -> Result<Option<Versioned<UpdateVersion>>> {
        let Some(Object { text, version, expiry }) = self.client.get(object).await? else { return Ok(None) };
        // The error has no field for the object, and the operator needs its name to inspect or delete it.
        let unreadable = |problem: String| {
            Error::new(ErrorKind::UnsafeConfig, format!("object {object}: {problem}"))
                .with_server(self.client.server())
                .without_effect()
        };
        let mut state = State::parse(&text).map_err(|error| unreadable(error.to_string()))?;
        state.expiry = expiry;
        if self.names.record(&state.key) != *object {
            return Err(unreadable(format!(
                "the lock record was copied here from another key or prefix (key {:?}); delete it",
                state.key
            )));
        }
        Ok(Some((state, version)))
    }
}

impl Register for ObjectRegister {
    type Version = UpdateVersion;

    fn capabilities(&self) -> Capabilities {
        CAPABILITIES
    }

    async fn read(&self, key: &Key) -> Result<Option<Versioned<UpdateVersion>>> {
        self.read_object(&self.names.record(key)).await
    }

    async fn write(&self, state: &State, only_if: Option<&UpdateVersion>) -> Result<Option<UpdateVersion>> {
        self.client.put(&self.names.record(&state.key), state.to_text(), only_if).await
    }

    fn may_have_resent_since(&self, time: BootInstant) -> bool {
        self.client.may_have_resent_since(time)
    }

    async fn list(&self, after: Option<&str>) -> Result<Page<UpdateVersion>> {
        let (mut objects, next): (Vec<Path>, Option<String>) =
            self.client.list(self.names.directory(), after).await?;
        objects.retain(|object| self.names.is_record(object));
        restart_timeout();
        let count = objects.len().min(PAGE_SIZE) as u32;
        let _permits = self.listing_reads.acquire_many(count).await.expect("the semaphore is never closed");
        let reads: Vec<_> = objects.iter().map(|object| self.read_object(object)).collect();
        Ok((try_join_all(reads).await?.into_iter().flatten().collect(), next))
    }
}
