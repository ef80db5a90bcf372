//! How locks are named on the servers.

use std::sync::LazyLock;

use lock_core::{Key, Options, Result, movable::Slot};
use lock_redis::{Names, Prefix, Script};

use crate::protocol::{format_v0, scripts::ACQUIRE};

/// The names of all locks of one prefix: `<prefix>:{redlock:<bucket>}:<key>`.
///
/// No prefix has braces, so the text in the first braces of a name tells a lock on a majority from a lock on a single
/// server. The latter has only its bucket there, whatever prefixes both locks were given.
pub(crate) struct RedlockNames {
    pub(crate) prefix: Prefix,
    /// The name of what a server remembers; see `check_metadata.lua`. This name has no bucket, so no lock has the same name.
    pub(crate) memory: String,
    /// The scripts that rely on what a server remembers.
    pub(crate) trusting: Vec<&'static LazyLock<Script>>,
    /// The prefixes under which f3d1101 may have kept the same locks.
    pub(crate) earlier: Vec<String>,
}

impl RedlockNames {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        Ok(Self {
            prefix: Prefix::new(options.prefix())?.marked("redlock:"),
            memory: format!("{}:{{redlock}}#memory", options.prefix()),
            trusting: vec![&ACQUIRE],
            earlier: format_v0::prefixes(options),
        })
    }

    pub(crate) fn of(&self, key: &Key) -> Names {
        self.prefix.names(key)
    }

    /// Returns the name under which a server keeps the number of the format.
    pub(crate) fn format(&self) -> String {
        self.prefix.format()
    }

    /// Returns the name of the metadata of this prefix's sharded or unsharded locks, whichever this locker uses itself.
    pub(crate) fn memory_of(&self, is_sharded: bool) -> String {
        let (stem, _) = self.memory.rsplit_once('#').expect("the name ends with #memory or #slots");
        format!("{stem}#{}", if is_sharded { "slots" } else { "memory" })
    }

    pub(crate) fn channel(&self) -> String {
        self.prefix.channel()
    }
}

/// Returns the keys of the scripts about a lock's queue: the lock and the queue.
pub(crate) fn of_queue(names: &Names) -> Vec<String> {
    [names.lock(), names.queue()].map(str::to_owned).into()
}

pub(crate) fn fence_of(lock: &str) -> String {
    let (bucket, _) = lock.split_once('}').expect("each name has its bucket in braces");
    format!("{bucket}}}#fence")
}

pub(crate) fn register_of(slot: Slot) -> String {
    format!("{:02x}", slot.index())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_is_one_of_a_lock_on_a_single_server() {
        let key = Key::new("orders/42").unwrap();
        let names = RedlockNames::new(&Options::default()).unwrap();
        let own = names.of(&key);
        let (lock, fence) = (own.lock(), own.fence());
        // Changing these would let two versions of a program hold one lock at once.
        assert_eq!(lock, "lock:{redlock:df}:orders/42");
        assert_eq!(fence, "lock:{redlock:df}#fence");
        assert_eq!(fence_of(lock), fence);
        assert_eq!(own.queue(), "lock:{redlock:df}#queue:orders/42");
        assert_eq!(names.memory, "lock:{redlock}#memory");
        for single in ["lock", "lock:redlock", "lock:(redlock"] {
            let single = Prefix::new(single).unwrap().names(&key);
            for single in [single.lock(), single.fence(), single.queue()] {
                assert!(![lock, fence, &names.memory].contains(&single), "{single}");
            }
        }
    }
}
