//! [`LockerContext`], the state that all parts of one locker share.

use std::sync::Arc;

use crate::{holder::client_info::ClientInfo, options::Options, request::cleanups::Cleanups};

/// The state that a store shares with its backend, and that all clusters of a sharded locker share with each other.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LockerContext {
    /// What the servers store about the locker, if it has a name and can acquire locks. A lock keeps its owner ID when
    /// it is migrated, so all clusters must know the locker by the same prefix.
    pub client_info: Option<Arc<ClientInfo>>,
    /// The cleanups that are running. An acquire waits for those of its key, which may have migrated since.
    pub cleanups: Arc<Cleanups>,
}

impl LockerContext {
    /// Creates the context of a new locker.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        let identity = options.identity().filter(|_| !options.is_inspect_only());
        let client_info = identity.map(|identity| Arc::new(ClientInfo::new(&identity, options.ttl)));
        Self { client_info, cleanups: Arc::default() }
    }
}
