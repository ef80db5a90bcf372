//! Finds the holders of a semaphore's slots, whose number the servers don't store.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use lock_any::{
    AnyLocker, ErrorKind, Key, Permit, Result,
    inspect::{Capabilities, LockHolder},
    lock_core::inspect::HolderPage,
};

use super::with_retries;

/// The advice for a name that is used both with and without `--slots`.
pub(crate) const ADVICE: &str = "a lock and a semaphore don't exclude each other, so pass --slots to every command, \
                                 and use `lockctl hold --slots NUMBER --drain` to block all slots";

/// Returns the text that the keys of all slots of `name` start with. The slot number follows.
fn key_prefix(name: &str) -> String {
    format!("{name}#permit")
}

/// Returns the key of one slot of `name`.
pub(crate) fn key(name: &str, slot: usize) -> String {
    format!("{}{slot}", key_prefix(name))
}

/// Returns the key that a call holds while it collects several slots of `name`.
pub(crate) fn collector_key(name: &str) -> String {
    format!("{name}#collect")
}

/// Returns the holders of the slots of `name`, in order of their slot numbers. On Redis, this scans all keys.
async fn scan(locks: &AnyLocker, name: &Key) -> Result<Vec<LockHolder>> {
    let prefix: String = key_prefix(name.as_str());
    let mut held: BTreeMap<usize, LockHolder> = BTreeMap::new();
    let mut after: Option<String> = None;
    loop {
        let page: HolderPage = with_retries(|| locks.holders_with_prefix(&prefix, after.as_deref())).await?;
        for holder in page.holders {
            if let Some((_, slot)) = holder.key.permit().filter(|(found, _)| *found == name.as_str()) {
                held.insert(slot, holder);
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok(held.into_values().collect());
        }
    }
}

/// Returns the holders among the first `count` slots of `name`, with a request for each.
pub(crate) async fn first_holders(locks: &AnyLocker, name: &Key, count: usize) -> Result<Vec<LockHolder>> {
    // A slot has no slots of its own, and a name can be too long for their keys.
    let count = if name.permit().is_some() { 0 } else { count };
    let keys = (0..count).map_while(|slot| Key::new(&key(name.as_str(), slot)).ok());
    let holders = keys.map(async |key| with_retries(|| locks.holder(key.as_str())).await);
    Ok(try_join_all(holders).await?.into_iter().flatten().collect())
}

/// Returns the holders of all slots of `name`. If this user isn't allowed to list keys, checks the first `known` slots
/// and some more.
pub(crate) async fn holders(locks: &AnyLocker, name: &Key, known: usize) -> Result<Vec<LockHolder>> {
    let Capabilities { max_permits: max_slots, secondary, .. } = locks.capabilities();
    if name.permit().is_some() || key_prefix(name.as_str()).len() >= Key::MAX_LEN {
        return Ok(Vec::new());
    }
    // On most of these backends, a listing reads every key that was ever used. A secondary lock only lowers the limit
    // of this client.
    if max_slots <= Permit::MAX_SLOTS && !secondary {
        return first_holders(locks, name, max_slots).await;
    }
    match scan(locks, name).await {
        Err(error) if error.kind() == ErrorKind::Auth => {
            let count = (known + Permit::MAX_SLOTS).min(max_slots);
            // Only the warnings of the lock crates are printed.
            tracing::warn!(target: "lock_slots", "only the first {count} slots were checked: {error}");
            first_holders(locks, name, count).await
        }
        result => result,
    }
}
