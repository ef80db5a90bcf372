//! How locks are named on the servers.

use std::sync::LazyLock;

use lock_core::{Key, Options, Result, movable::Slot};
use lock_redis_common::{Names, Prefix, Script};

use crate::protocol::{format_v0, scripts::ACQUIRE};

/// What follows `#` in the name of the metadata hash. Servers store these names, so they must not change.
const UNSHARDED_METADATA: &str = "memory";
pub(crate) const SHARDED_METADATA: &str = "slots";

/// The register for the identity of the servers, which they agree on before any shard slot is opened.
pub(crate) const IDENTITY: &str = "identity";

/// The names of all locks of one prefix: `<prefix>:{redlock:<bucket>}:<key>`.
///
/// A prefix can't contain braces, so the text in the first braces distinguishes these locks from those of `lock-setnx`,
/// which only have the bucket there. That holds for any two prefixes.
pub(crate) struct RedlockNames {
    pub(crate) prefix: Prefix,
    /// The name of each server's metadata hash; see `check_metadata.lua`. It has no bucket, unlike a lock's name.
    pub(crate) metadata: String,
    /// The scripts that depend on the metadata, and so require a handshake.
    pub(crate) guarded_scripts: Vec<&'static LazyLock<Script>>,
    /// The prefixes under which storage format 0 may have stored the same locks.
    pub(crate) v0_prefixes: Vec<String>,
}

impl RedlockNames {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        Ok(Self {
            prefix: Prefix::new(options.prefix())?.marked("redlock:"),
            metadata: format!("{}:{{redlock}}#{UNSHARDED_METADATA}", options.prefix()),
            guarded_scripts: vec![&ACQUIRE],
            v0_prefixes: format_v0::prefixes(options),
        })
    }

    pub(crate) fn of(&self, key: &Key) -> Names {
        self.prefix.names(key)
    }

    /// Returns the name of the key that stores the format version.
    pub(crate) fn format(&self) -> String {
        self.prefix.format()
    }

    /// Returns the name of this prefix's sharded or unsharded metadata, regardless of which kind this locker uses.
    pub(crate) fn metadata_for(&self, is_sharded: bool) -> String {
        let (stem, _) = self.metadata.rsplit_once('#').expect("the name ends with #memory or #slots");
        format!("{stem}#{}", if is_sharded { SHARDED_METADATA } else { UNSHARDED_METADATA })
    }

    /// Returns the name of the key that stores the state of a server's gate.
    pub(crate) fn gate_state(&self) -> String {
        let (stem, _) = self.metadata.split_once('{').expect("the name contains {redlock}");
        format!("{stem}#server")
    }

    pub(crate) fn channel(&self) -> String {
        self.prefix.channel()
    }
}

/// Returns the `KEYS` for a script that accesses a lock and its queue.
pub(crate) fn lock_and_queue(names: &Names) -> Vec<String> {
    [names.lock(), names.queue()].map(str::to_owned).into()
}

/// Returns the metadata field that stores the token counter of a lock's bucket.
pub(crate) fn fence_of(lock: &str) -> String {
    let (bucket, _) = lock.split_once('}').expect("each name has its bucket in braces");
    format!("{bucket}}}#fence")
}

/// Returns the name of the register that stores a slot's marker.
pub(crate) fn register_of(slot: Slot) -> String {
    format!("{:02x}", slot.index())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_never_collide_with_single_server_locks() {
        let key = Key::new("orders/42").unwrap();
        let names = RedlockNames::new(&Options::default()).unwrap();
        let lock_names = names.of(&key);
        let lock = lock_names.lock();
        let fence = lock_names.fence();
        // Changing these would let two versions of an application hold the same lock concurrently.
        assert_eq!(lock, "lock:{redlock:df}:orders/42");
        assert_eq!(fence, "lock:{redlock:df}#fence");
        assert_eq!(fence_of(lock), fence);
        assert_eq!(lock_names.queue(), "lock:{redlock:df}#queue:orders/42");
        assert_eq!(names.metadata, "lock:{redlock}#memory");
        for single in ["lock", "lock:redlock", "lock:(redlock"] {
            let single = Prefix::new(single).unwrap().names(&key);
            for single in [single.lock(), single.fence(), single.queue()] {
                assert!(![lock, fence, &names.metadata].contains(&single), "{single}");
            }
        }
    }
}
