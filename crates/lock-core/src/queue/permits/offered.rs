//! Connects the attempt to lock a permit with the ticket that it was offered to.

use std::collections::HashMap;

use crate::{claim::OwnerId, key::Key, util::mutex::Mutex};

/// The permits that were offered to this locker's tickets and have not been tried yet.
///
/// An attempt is an ordinary `try_lock`, which may pass through wrappers, so this is how its claim finds its ticket.
#[derive(Default)]
pub(crate) struct OfferedKeys(Mutex<HashMap<Key, OwnerId>>);

impl OfferedKeys {
    pub(super) fn insert(&self, key: Key, ticket: OwnerId) {
        self.0.lock().insert(key, ticket);
    }

    pub(super) fn forget(&self, tickets: &[OwnerId]) {
        self.0.lock().retain(|_, ticket| !tickets.contains(ticket));
    }

    pub(crate) fn take(&self, key: &Key) -> Option<OwnerId> {
        key.permit().and_then(|_| self.0.lock().remove(key))
    }
}
