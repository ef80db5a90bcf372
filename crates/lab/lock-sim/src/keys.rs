//! What the servers keep of the locks, as their formats say; see `docs/formats.md`.

use crate::redis::{
    data::Data,
    reply::{Bytes, Reply},
    scripts,
    server::Server,
};

/// What the names of queues with sessions begin with; see `queue/mod.rs`.
pub(crate) const QUEUE: &[u8] = b"queue:";

/// A hold as one server keeps it.
#[derive(Clone, Debug)]
pub(crate) struct Kept {
    pub(crate) owner: Bytes,
    pub(crate) token: u64,
    /// For how many milliseconds.
    pub(crate) left: u64,
}

/// A waiter as one Redis keeps it.
pub(crate) struct Place {
    pub(crate) score: f64,
    /// Whether the place names a channel on which somebody listens.
    pub(crate) is_told: bool,
    /// Whether the next release removes it, because this waiter and all ahead of it have unsubscribed.
    pub(crate) is_skipped: bool,
}

/// Returns the holder of a key, by the name of its lock or of its queue with sessions. Of several readers in such a
/// queue, it returns the one with `token`.
pub(crate) fn holder(data: &mut Data, name: &[u8], token: Option<u64>) -> Option<Kept> {
    if name.starts_with(QUEUE) {
        let entries: Vec<(f64, Bytes)> = live(data, name);
        let mut readers = entries.iter().take_while(|(_, entry)| entry[32] == b'~');
        let reader: Option<&(f64, Bytes)> = readers.find(|(revision, _)| Some(*revision as u64) == token);
        let (revision, entry) = reader.or(entries.first())?.clone();
        return Some(Kept { left: session(data, &entry)?, owner: entry, token: revision as u64 });
    }
    let left = data.left(name).unwrap_or(u64::MAX);
    let text = data.text(name).ok()??;
    Some(Kept { token: token_in(text)?, owner: text[..32].to_vec(), left })
}

/// Returns the token in a value that starts with `<owner ID>:<token>`.
pub(crate) fn token_in(value: &[u8]) -> Option<u64> {
    let digits = value.get(32..)?.strip_prefix(b":")?;
    let length = digits.iter().take_while(|byte| byte.is_ascii_digit()).count();
    str::from_utf8(&digits[..length]).ok()?.parse().ok()
}

/// Returns the digits of an owner ID that an eviction doesn't overwrite.
pub(crate) fn stable_digits(owner: &[u8]) -> &[u8] {
    &owner[12..32]
}

/// Returns for how long the session of an entry lasts, in milliseconds.
fn session(data: &Data, entry: &[u8]) -> Option<u64> {
    data.left(&[b"session:", entry.get(33..)?].concat()).filter(|left| *left > 0)
}

/// Returns the entries of a queue whose sessions are not over.
pub(crate) fn live(data: &mut Data, name: &[u8]) -> Vec<(f64, Bytes)> {
    let mut entries = data.members(name);
    entries.retain(|(_, entry)| session(data, entry).is_some());
    entries
}

pub(crate) fn is_lock(name: &[u8]) -> bool {
    name.starts_with(QUEUE) || name.windows(2).any(|two| two == b"}:")
}

pub(crate) fn is_lock_of(name: &[u8], key: &str) -> bool {
    name.strip_prefix(QUEUE) == Some(key.as_bytes()) || name.ends_with(format!("}}:{key}").as_bytes())
}

/// Returns the name of the lock that a notice ends with.
pub(crate) fn lock_in(notice: &[u8]) -> Bytes {
    notice.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default().to_vec()
}

pub(crate) fn is_queue(name: &[u8]) -> bool {
    name.windows(8).any(|part| part == b"}#queue:")
}

pub(crate) fn is_readers(name: &[u8]) -> bool {
    name.windows(10).any(|part| part == b"}#readers:")
}

pub(crate) fn is_tickets(name: &[u8]) -> bool {
    name.windows(10).any(|part| part == b"}#tickets:")
}

/// Returns the ID of the ticket to which the permit `key` is offered.
pub(crate) fn offered_to(data: &mut Data, key: &str) -> Option<Bytes> {
    let offer: String = format!("}}#offer:{key}");
    let name: Bytes = data.names().find(|name| name.ends_with(offer.as_bytes()))?.clone();
    data.text(&name).ok()?.cloned()
}

/// Returns the writers that are ahead of a reader that wants to join other readers on a single Redis server.
pub(crate) fn writers_ahead(data: &mut Data, words: &[Bytes]) -> Vec<Bytes> {
    let [_, _, _, lock, _, queue, readers, _, claim, ..] = words else { return Vec::new() };
    if !is_readers(readers)
        || !is_queue(queue)
        || !holder(data, lock, None).is_some_and(|held| held.owner.starts_with(b"F"))
        || data.members(readers).iter().any(|(_, reader)| reader.starts_with(claim))
    {
        return Vec::new();
    }
    let waiters = data.members(queue).into_iter().map(|(_, waiter)| waiter);
    waiters.take_while(|waiter| !waiter.starts_with(claim)).filter(|waiter| !waiter.ends_with(b"r")).collect()
}

/// Returns the reservation of `key` at a server of Redlock, until it ends: `~` and a waiter.
pub(crate) fn reserved_for(data: &mut Data, key: &str) -> Option<Bytes> {
    let queue = data.names().find(|name| is_queue(name) && name.ends_with(key.as_bytes()))?.clone();
    let (score, waiter) = data.members(&queue).into_iter().next()?;
    (-score > data.now as f64).then_some(waiter)
}

/// Returns whether a server of Redlock has its vote: it remembers, and what it remembers is true for its present data.
pub(crate) fn has_vote(server: &mut Server) -> bool {
    let (run, line, logs) = (server.run_id(), server.line.to_string(), server.logs);
    let (is_replica, data) = (server.is_replica, &mut server.data);
    let names: Vec<_> = data.names().filter(|name| name.ends_with(b"#memory")).cloned().collect();
    names.iter().any(|name| {
        let Ok(Some(memory)) = data.hash(name) else { return false };
        let has = |field: &str| memory.contains_key(field.as_bytes());
        let is = |field: &str, value: &str| {
            memory.get(field.as_bytes()).map(Vec::as_slice) == Some(value.as_bytes())
        };
        let is_judged = (line == "0" || is("line", &line)) && (is("run", &run) || is("log", "1") && logs);
        has("floor") && !has("forgot") && is_judged && !is_replica
    })
}

/// Returns the newest token that a server of Redlock was told when it got its vote.
pub(crate) fn floor(server: &mut Server) -> Option<u64> {
    let name = server.data.names().find(|name| name.ends_with(b"#memory"))?.clone();
    str::from_utf8(server.data.hash(&name).ok()??.get(&b"floor"[..])?).ok()?.parse().ok()
}

/// Returns the holder's owner ID if the command releases a key and acquires it for another claim of the same locker.
pub(crate) fn handing_over(words: &[Bytes]) -> Option<&Bytes> {
    let script: &str = include_str!("../../../lock-setnx/scripts/local_handoff.lua");
    words.last().filter(|_| scripts::is_one_of(words, &[script]))
}

/// Returns the part of `reply` that is the response to an acquire.
pub(crate) fn acquire_reply<'a>(words: &[Bytes], reply: &'a Reply) -> &'a Reply {
    match reply {
        Reply::Array(parts) if handing_over(words).is_some() => &parts[1],
        _ => reply,
    }
}

/// Returns until when the fence counter of `lock` says that there may be waiters, in milliseconds.
pub(crate) fn waiters_marked_until(data: &mut Data, lock: &[u8]) -> Option<u64> {
    let bucket = lock.split_inclusive(|byte| *byte == b'}').next()?;
    let counter = data.text(&[bucket, b"#fence"].concat()).ok()??;
    str::from_utf8(counter).ok()?.split(';').find_map(|mark| mark.strip_prefix("q@"))?.parse().ok()
}

/// Returns the place of a waiter on one Redis that asks again, if another claim has the key and the server has room.
pub(crate) fn place(server: &mut Server, words: &[Bytes]) -> Option<Place> {
    let [_, _, count, lock, fence, queue, claim, ..] = words else { return None };
    if count != b"3" || !fence.ends_with(b"#fence") || server.is_full {
        return None;
    }
    server.data.text(lock).ok()?.filter(|held| !held.starts_with(claim))?;
    let waiters = server.data.members(queue);
    let index = waiters.iter().position(|(_, place)| place.starts_with(claim))?;
    let (score, place) = &waiters[index];
    let is_skipped =
        waiters[..=index].iter().all(|(_, entry)| entry[32] == b'!' && !server.has_listener(entry));
    Some(Place { score: *score, is_told: server.has_listener(place), is_skipped })
}

/// Returns for how many milliseconds one Redis keeps a key that it has just granted.
pub(crate) fn lease_of_grant(server: &Server, words: &[Bytes], reply: &Reply) -> Option<u64> {
    let ([_, _, _, lock, fence, ..], Reply::Bulk(_)) = (words, reply) else { return None };
    server.data.left(lock).filter(|_| fence.ends_with(b"#fence"))
}

/// Returns whether one Redis refuses a claim, and says that it has no place.
pub(crate) fn is_sent_away(reply: &Reply) -> bool {
    matches!(reply, Reply::Array(parts) if parts.first() == Some(&Reply::Int(0)))
}

/// Returns whether what a server has noted for a claim is a hold or a vote, and not a place or a reservation.
pub(crate) fn is_hold(noted: &[u8]) -> bool {
    noted.get(32) == Some(&b':')
}
