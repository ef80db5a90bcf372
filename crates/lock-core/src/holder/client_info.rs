//! Client info: the name, host and PID behind an owner ID.
//!
//! The servers store it once per locker, under the common prefix of the locker's owner IDs. Each store makes sure that
//! it exists before an acquire returns, even after a loss of data. A background task keeps it from expiring.

use std::time::Duration;

use crate::{
    claim::{OwnerId, PROCESS_DIGITS},
    holder::identity::Identity,
};

pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(100);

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
