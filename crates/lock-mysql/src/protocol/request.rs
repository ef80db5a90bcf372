//! The requests that can share a round trip. All requests of one kind become one statement, and so one commit.
//!
//! In these statements, each assignment sees the results of the earlier ones.

use std::time::Duration;

use lock_core::backend::OwnerId;

use crate::protocol::{
    row::{ENTRY_LEN, Id, MAX_WAITERS, RESERVATIONS, Row},
    sql::{Hex, NOW, TAG, free, list, owner_suffix, update_held},
};

/// The queue is padded with spaces to a multiple of this length, so that joining and leaving rarely resize the row.
/// MariaDB stalls for seconds if a hundred statements are waiting for a row, and each of them resizes it.
const QUEUE_STEP: usize = 125 * ENTRY_LEN;

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) id: Id,
    pub(crate) name: String,
    pub(crate) owner: OwnerId,
    pub(crate) action: Action,
}

/// What a request does besides reading its row.
#[derive(Clone, Copy)]
pub(crate) enum Action {
    Read,
    /// Raises the barrier. If `stamp` is still above it, grants the key, or else queues a claim that `waits`.
    Acquire {
        barrier: u64,
        stamp: u64,
        ttl: Duration,
        waits: bool,
    },
    /// Raises the barrier, leaves the queue, and frees the key if the claim holds it.
    Undo {
        barrier: u64,
    },
    /// Frees the key if the claim holds it. Unlike the others, this gets the row from before its change.
    Release,
}

/// Returns the statements for `requests`. `client` is the identity that is stored with each grant.
pub(crate) fn to_sql(requests: &[Request], client: &str) -> String {
    // Every statement locks its rows in the same order, which avoids deadlocks.
    let mut sorted: Vec<_> = requests.iter().collect();
    sorted.sort_by_key(|request| request.id);
    let (mut undos, mut acquires, mut releases) = (Vec::new(), Vec::new(), Vec::new());
    for Request { id, name, owner, action } in sorted {
        let (name, client) = (Hex(name), Hex(client));
        match action {
            Action::Read => {}
            Action::Acquire { barrier, stamp, ttl, waits } => acquires.push(format!(
                "({id},{name},'{owner}',{barrier},{NOW},token+{},{stamp},{waits},{client})",
                ttl.as_micros()
            )),
            Action::Undo { barrier } => undos.push(format!("({id},{name},'{owner}',{barrier},{NOW})")),
            Action::Release => releases.push((id, owner_suffix(format_args!("'{owner}'")))),
        }
    }
    let statements = [
        (!undos.is_empty()).then(|| undo(&undos.join(","))),
        (!acquires.is_empty()).then(|| acquire(&acquires.join(","))),
        Some(Row::select(requests.iter().map(|request| request.id))),
        (!releases.is_empty()).then(|| release(&releases)),
    ];
    statements.into_iter().flatten().collect::<Vec<_>>().join(";")
}

/// Returns the condition for the rows of `locks` that still have their owners. An owner ID belongs to only one key.
pub(crate) fn owned_by(locks: &[(Id, OwnerId)]) -> String {
    let owners = list(locks.iter().map(|(_, owner)| format!("'{owner}'")));
    format!("id IN ({}) AND owner IN ({owners})", list(locks.iter().map(|(id, _)| id)))
}

/// A grant also removes the waiters ahead of the claim, whose reservations have expired. A repeated acquire always
/// changes the row, so that it waits for a semi-synchronous replica too.
fn acquire(values: &str) -> String {
    let (now, entry) = ("VALUES(token)", format!("RIGHT(VALUES(owner), {ENTRY_LEN})"));
    let offset = format!("LENGTH(SUBSTRING_INDEX(RTRIM(queue), {entry}, 1))");
    let reserved =
        RESERVATIONS.map(|(waiters, time)| format!("LEAST({offset} DIV {ENTRY_LEN}, {waiters}) * {time}"));
    let turn = format!("GREATEST(expires, released) + {}", reserved.join(" + "));
    let is_current = "barrier < VALUES(stamp)";
    let is_granted = format!("{is_current} AND owner = VALUES(owner) AND expires <= {now}");
    format!(
        "INSERT {TAG} INTO lock_lease (id, name, owner, barrier, token, expires, stamp, waits, client) \
         VALUES {values} ON DUPLICATE KEY UPDATE \
         barrier = GREATEST(barrier, VALUES(barrier)), \
         owner = IF({is_current} AND expires <= {now} AND ({offset} = 0 OR {turn} <= {now}), VALUES(owner), owner), \
         token = IF({is_granted}, GREATEST(token + 1, {now}), token), \
         client = IF({is_granted}, VALUES(client), client), \
         queue = CASE \
           WHEN {is_granted} THEN SUBSTRING(RTRIM(queue), {offset} + {ENTRY_LEN} + 1) \
           WHEN VALUES(waits) AND {is_current} AND owner <> VALUES(owner) AND LOCATE({entry}, queue) = 0 \
             THEN RPAD(CONCAT(RTRIM(queue), {entry}), \
               LEAST((LENGTH(RTRIM(queue)) DIV {QUEUE_STEP} + 1) * {QUEUE_STEP}, {MAX_WAITERS} * {ENTRY_LEN}), ' ') \
           ELSE queue END, \
         expires = IF({is_current} AND owner = VALUES(owner), GREATEST(expires + 1, VALUES(expires)), expires)"
    )
}

/// Returns the change that releases a key, and grants it to `next` unless another waiter is first. `barrier` and
/// `stamp` work as in an acquire.
pub(crate) fn hand_over(next: OwnerId, barrier: u64, stamp: u64, ttl: Duration) -> String {
    let is_first = format!("LEFT(RTRIM(queue), {ENTRY_LEN}) IN ('', RIGHT('{next}', {ENTRY_LEN}))");
    format!(
        "barrier = GREATEST(barrier, {barrier}), \
         released = {NOW}, \
         owner = IF(barrier < {stamp} AND {is_first}, '{next}', ''), \
         token = IF(owner = '', token, GREATEST(token + 1, released)), \
         queue = IF(owner = '', queue, SUBSTRING(RTRIM(queue), {ENTRY_LEN} + 1)), \
         expires = IF(owner = '', 0, released + {})",
        ttl.as_micros()
    )
}

fn release(locks: &[(&Id, String)]) -> String {
    let (ids, owners) = (list(locks.iter().map(|(id, _)| id)), list(locks.iter().map(|(_, owner)| owner)));
    update_held(&free(), &format!("id IN ({ids}) AND {} IN ({owners})", owner_suffix("owner")))
}

/// This creates a missing row, because a delayed acquire must find the barrier.
fn undo(values: &str) -> String {
    let entry = format!("RIGHT(VALUES(owner), {ENTRY_LEN})");
    let is_owner = format!("{} = {}", owner_suffix("owner"), owner_suffix("VALUES(owner)"));
    format!(
        "INSERT {TAG} INTO lock_lease (id, name, owner, barrier, cleaned) VALUES {values} ON DUPLICATE KEY UPDATE \
         barrier = GREATEST(barrier, VALUES(barrier)), \
         cleaned = VALUES(cleaned), \
         released = IF({is_owner} OR LOCATE({entry}, queue) = 1, cleaned, released), \
         queue = RPAD(REPLACE(queue, {entry}, ''), LENGTH(queue), ' '), \
         expires = IF({is_owner}, 0, expires), \
         owner = IF({is_owner}, '', owner)"
    )
}
