//! Lays out the keys and arguments of `batch.lua`, which runs many acquires and releases in one request.

use std::borrow::Cow;

use lock_redis_common::{BatchScripts, Call, Script};

use crate::protocol::scripts::RELEASE;

/// Returns the scripts for batching. `acquire` is the script that grants a key.
pub(crate) fn batch_scripts(acquire: &Script) -> BatchScripts {
    let text = include_str!("../../scripts/batch.lua");
    BatchScripts { acquire: acquire.clone(), release: RELEASE.clone(), text, arrange }
}

/// Arranges the keys and arguments of `acquire.lua` and `release.lua` as `batch.lua` takes them.
fn arrange<'a>(acquires: &[&'a Call], releases: &[&'a Call]) -> (Vec<&'a str>, Vec<Cow<'a, str>>) {
    let calls = || acquires.iter().chain(releases);
    let mut keys = Vec::with_capacity(2 * acquires.len() + releases.len());
    keys.extend(acquires.iter().filter_map(|call| call.key(1)));
    keys.extend(releases.iter().chain(acquires).filter_map(|call| call.key(0)));
    keys.extend(acquires.iter().filter_map(|call| call.key(3)));

    let mut arguments = Vec::with_capacity(4 + calls().count());
    arguments.extend([acquires.len(), releases.len()].map(|count| Cow::Owned(count.to_string())));
    // All acquires of a locker have the same TTL and the same channel.
    let shared = |index| acquires.first().and_then(|call| call.argument(index)).unwrap_or_default();
    arguments.extend([1, 3].map(|index| Cow::Borrowed(shared(index))));
    arguments.extend(calls().filter_map(|call| {
        let owner = Cow::Borrowed(call.argument(0)?);
        Some(owner + call.argument(2).unwrap_or_default())
    }));
    arguments.extend(acquires.iter().filter_map(|call| call.argument(4)).map(Cow::Borrowed));
    (keys, arguments)
}

#[cfg(test)]
mod tests;
