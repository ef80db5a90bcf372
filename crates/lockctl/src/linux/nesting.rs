//! Detects a lockctl that waits for a lock that the lockctl above it holds.
//!
//! Each lockctl passes its process ID on in an environment variable for its key. The same key on another server or
//! under another prefix is another lock, so the variable only counts if the server reports that process as the holder.

use std::{
    env,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    process,
};

use futures_util::{StreamExt, stream};
use lock_any::{
    AnyLocker, Error, ErrorKind, Result,
    inspect::{Identity, LockHolder},
};

use super::{
    admin::slots,
    ipc::{KeeperRequest, Mode},
};

/// Returns the name and the value of the variable for a command that runs while this process holds `key`.
pub(super) fn variable(key: &str) -> (String, String) {
    let name: String = variable_name(key);
    // A lockctl further up may hold the same key on another server.
    let pids = format!("{} {}", process::id(), env::var(&name).unwrap_or_default());
    (name, pids)
}

/// Unlike `LOCK_KEY`, this variable isn't replaced by an inner lockctl with another key.
fn variable_name(key: &str) -> String {
    format!("LOCK_INSIDE_{:016x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(key))
}

/// Fails if `request` can't be granted until a lockctl above this one exits.
pub(super) async fn check(locks: &AnyLocker, request: &KeeperRequest) -> Result<()> {
    let KeeperRequest { key, mode, .. } = request;
    let slots = |count| stream::iter(0..count).map(|slot| slots::key(key, slot));
    let blocks = |key: String| async move { is_held_above(locks, &key, *mode).await };
    let is_deadlocked = match *mode {
        Mode::Exclusive | Mode::Shared => blocks(key.clone()).await,
        Mode::OneSlot(count) => slots(count).all(blocks).await,
        Mode::AllSlots(count) => slots(count).any(blocks).await,
    };
    if is_deadlocked {
        let message = "the lockctl that started this one holds it, and locks are not reentrant; remove the inner \
                       lockctl, or give it a different key";
        return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
    }
    Ok(())
}

async fn is_held_above(locks: &AnyLocker, key: &str, mode: Mode) -> bool {
    let Ok(pids) = env::var(variable_name(key)) else { return false };
    let holders: Vec<LockHolder> = match locks.holder(key).await {
        Ok(Some(holder)) if holder.readers.is_none() => vec![holder],
        // A reader only waits for another one if a writer is queued between them. File locks don't count waiters.
        Ok(Some(holder)) if mode != Mode::Shared || holder.waiting != Some(0) => {
            locks.readers(key).await.unwrap_or_default()
        }
        _ => Vec::new(),
    };
    let host: String = Identity::here("").host;
    let mut identities = holders.into_iter().filter_map(|holder| holder.identity);
    identities
        .any(|identity| identity.host == host && pids.split(' ').any(|pid| pid.parse() == Ok(identity.pid)))
}
