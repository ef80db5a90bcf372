//! Requests of many claims to one server as one request; see `batch.lua`.

use std::borrow::Cow;

use lock_redis::{BatchScripts, Call, Script};

use crate::protocol::scripts::RELEASE;

/// Has the acquires and releases of many callers go together. `acquire` is the script that gives the server's vote.
pub(crate) fn together(acquire: &Script) -> BatchScripts {
    let text = include_str!("../../scripts/batch.lua");
    BatchScripts { acquire: acquire.clone(), release: RELEASE.clone(), text, arrange }
}

/// Arranges the keys and arguments of `acquire.lua` and `release.lua` as `batch.lua` takes them.
fn arrange<'a>(acquires: &[&'a Call], releases: &[&'a Call]) -> (Vec<&'a str>, Vec<Cow<'a, str>>) {
    let keys =
        |calls: &[&'a Call], number| calls.iter().filter_map(|call| call.key(number)).collect::<Vec<_>>();
    let memory = acquires.first().and_then(|call| call.key(1));
    let locks = [keys(acquires, 0), keys(acquires, 2), keys(releases, 0)].concat();

    let mut arguments = Vec::with_capacity(3 + 4 * acquires.len() + releases.len());
    arguments.extend([acquires.len(), releases.len()].map(|count| Cow::Owned(count.to_string())));
    // All acquires of a locker have the same TTL.
    let ttl = acquires.first().and_then(|call| call.argument(1));
    arguments.push(Cow::Borrowed(ttl.unwrap_or_default()));
    for number in [3, 4, 0] {
        arguments.extend(acquires.iter().filter_map(|call| call.argument(number)).map(Cow::Borrowed));
    }
    arguments.extend(acquires.iter().filter_map(|call| {
        let refused = Cow::Borrowed(call.argument(2)?);
        Some((5..).map_while(|number| call.argument(number)).fold(refused, |all, next| all + " " + next))
    }));
    arguments.extend(releases.iter().filter_map(|call| {
        let owner = Cow::Borrowed(call.argument(0)?);
        Some(owner + call.argument(1).unwrap_or_default())
    }));
    (locks.into_iter().chain(memory).collect(), arguments)
}

#[cfg(test)]
mod tests;
