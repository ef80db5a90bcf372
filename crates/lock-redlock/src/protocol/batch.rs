//! Combines the acquires and releases for one server into a single call of `batch.lua`.

use std::borrow::Cow;

use lock_redis_common::{BatchScripts, Call, Script};

use crate::protocol::{
    args::{ReleaseArgs, VoteArgs},
    scripts::RELEASE,
};

/// Returns the scripts for batching acquires and releases. `acquire` is the script that requests a vote.
pub(crate) fn batch_scripts(acquire: &Script) -> BatchScripts {
    let text = include_str!("../../scripts/batch.lua");
    BatchScripts { acquire: acquire.clone(), release: RELEASE.clone(), text, arrange }
}

/// Rearranges the keys and arguments of `acquire.lua` and `release.lua` into the layout of `batch.lua`.
fn arrange<'a>(acquires: &[&'a Call], releases: &[&'a Call]) -> (Vec<&'a str>, Vec<Cow<'a, str>>) {
    let keys =
        |calls: &[&'a Call], index| calls.iter().filter_map(|call| call.key(index)).collect::<Vec<_>>();
    let metadata = acquires.first().and_then(|call| call.key(VoteArgs::METADATA_KEY));
    let locks = [
        keys(acquires, VoteArgs::LOCK_KEY),
        keys(acquires, VoteArgs::QUEUE_KEY),
        keys(releases, ReleaseArgs::LOCK_KEY),
    ]
    .concat();

    let mut arguments = Vec::with_capacity(3 + 4 * acquires.len() + releases.len());
    arguments.extend([acquires.len(), releases.len()].map(|count| Cow::Owned(count.to_string())));
    // All acquires of a locker have the same TTL.
    let ttl = acquires.first().and_then(|call| call.argument(VoteArgs::TTL));
    arguments.push(Cow::Borrowed(ttl.unwrap_or_default()));
    for index in [VoteArgs::COUNTER_FIELD, VoteArgs::TOKEN, VoteArgs::OWNER] {
        arguments.extend(acquires.iter().filter_map(|call| call.argument(index)).map(Cow::Borrowed));
    }
    arguments.extend(acquires.iter().filter_map(|call| {
        let on_busy = Cow::Borrowed(call.argument(VoteArgs::ON_BUSY)?);
        let optional = (VoteArgs::FIRST_OPTIONAL..).map_while(|index| call.argument(index));
        Some(optional.fold(on_busy, |all, next| all + " " + next))
    }));
    arguments.extend(releases.iter().filter_map(|call| {
        let owner = Cow::Borrowed(call.argument(ReleaseArgs::OWNER)?);
        Some(owner + call.argument(ReleaseArgs::CHANNEL).unwrap_or_default())
    }));
    (locks.into_iter().chain(metadata).collect(), arguments)
}

#[cfg(test)]
mod tests;
