//! Combines the acquires and releases for one server into a single call of `batch.lua`.

use std::borrow::Cow;

use lock_redis::{BatchScripts, Call, Script};

use crate::protocol::scripts::RELEASE;

/// Returns the scripts for batching acquires and releases. `acquire` is the script that requests a vote.
pub(crate) fn batch_scripts(acquire: &Script) -> BatchScripts {
    let text = include_str!("../../scripts/batch.lua");
    BatchScripts { acquire: acquire.clone(), release: RELEASE.clone(), text, arrange }
}

/// Rearranges the keys and arguments of `acquire.lua` and `release.lua` into the layout of `batch.lua`.
fn arrange<'a>(acquires: &[&'a Call], releases: &[&'a Call]) -> (Vec<&'a str>, Vec<Cow<'a, str>>) {
    let keys =
        |calls: &[&'a Call], index| calls.iter().filter_map(|call| call.key(index)).collect::<Vec<_>>();
    let metadata = acquires.first().and_then(|call| call.key(1));
    let locks = [keys(acquires, 0), keys(acquires, 2), keys(releases, 0)].concat();

    let mut arguments = Vec::with_capacity(3 + 4 * acquires.len() + releases.len());
    arguments.extend([acquires.len(), releases.len()].map(|count| Cow::Owned(count.to_string())));
    // All acquires of a locker have the same TTL.
    let ttl = acquires.first().and_then(|call| call.argument(1));
    arguments.push(Cow::Borrowed(ttl.unwrap_or_default()));
    for index in [3, 4, 0] {
        arguments.extend(acquires.iter().filter_map(|call| call.argument(index)).map(Cow::Borrowed));
    }
    arguments.extend(acquires.iter().filter_map(|call| {
        let on_busy = Cow::Borrowed(call.argument(2)?);
        Some((5..).map_while(|index| call.argument(index)).fold(on_busy, |all, next| all + " " + next))
    }));
    arguments.extend(releases.iter().filter_map(|call| {
        let owner = Cow::Borrowed(call.argument(0)?);
        Some(owner + call.argument(1).unwrap_or_default())
    }));
    (locks.into_iter().chain(metadata).collect(), arguments)
}

#[cfg(test)]
mod tests;
