//! How the data of sharded locks is named.

use lock_core::movable::Slot;
use lock_redis_common::Prefix;

/// Returns the prefix of names that contain the slot, and differ from the names of all locks without slots.
pub(crate) fn sharded(prefix: Prefix) -> Prefix {
    prefix.marked("slot:").by_slot()
}

/// Returns the key of the cluster's identity, which is stored before any slot is opened under `prefix`.
pub(crate) fn identity_key(prefix: &Prefix) -> String {
    sharded(prefix.clone()).slot_key(Slot::default(), "identity")
}
