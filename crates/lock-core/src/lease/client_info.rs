//! Client info: the name, host and PID behind an owner ID.
//!
//! The servers store it once per locker, under the common prefix of the locker's owner IDs. Each store makes sure that
//! it exists before an acquire returns, even after a loss of data. The task in this module keeps it from expiring.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time;

use crate::{
    admin::identity::Identity,
    backend::claim::{OwnerId, PROCESS_DIGITS},
    engine::Engine,
    lease::store::LeaseStore,
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(100);

/// The delay after a refresh has failed with a transient error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// What the servers store about a locker that has a name.
#[derive(Debug)]
pub struct ClientInfo {
    pub(crate) owner_prefix: OwnerId,
    /// The 12 hex digits that all of the locker's owner IDs start with.
    pub process: String,
    /// The serialized [`Identity`].
    pub text: String,
    /// How long to store the text. It outlasts the leases of a process that has crashed.
    pub lifetime: Duration,
}

impl ClientInfo {
    pub(crate) fn new(identity: &Identity, ttl: Duration) -> Self {
        let owner_prefix = OwnerId::random();
        Self {
            owner_prefix,
            process: owner_prefix.hex()[..PROCESS_DIGITS].to_owned(),
            text: identity.to_text(),
            lifetime: ttl.saturating_add(3 * REFRESH_INTERVAL),
        }
    }
}

/// Refreshes `info` for as long as the locker or a guard exists.
pub(super) async fn refresh<S: LeaseStore>(engine: Weak<Engine<S>>, info: Arc<ClientInfo>) {
    let mut should_warn = true;
    while let Some(engine) = engine.upgrade() {
        let result =
            engine.with_timeout(engine.store.write_card(&info.process, &info.text, info.lifetime)).await;
        if let Err(error) = &result
            && should_warn
        {
            tracing::warn!(%error, "cannot store the name of this process on the server; others may not see it");
        }
        should_warn = result.is_ok();
        drop(engine);
        let should_retry = result.is_err_and(|error| error.is_transient());
        time::sleep(if should_retry { RETRY_DELAY } else { REFRESH_INTERVAL }).await;
    }
}
