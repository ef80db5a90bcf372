//! The requests that can share a round trip. All requests of one kind become one statement, and so one commit.

use std::time::Duration;

use lock_core::backend::OwnerId;

use crate::protocol::{
    row::{ENTRY_LEN, Id, MAX_WAITERS, OWNER_SUFFIX_LEN, RESERVATIONS, Row},
    sql::{BY_ID, Hex, NOW, TAG, list},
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
        /// Whether the claim has sent no other acquire, so that there is no barrier to raise.
        is_first: bool,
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
        // These rows of values have the columns that `acquire` and `undo` list.
        match action {
            Action::Read => {}
            Action::Acquire { barrier, stamp, ttl, waits, .. } => acquires.push(format!(
                "({id},{name},'{owner}',{barrier},{NOW},token+{},{stamp},{waits},{client})",
                ttl.as_micros()
            )),
            Action::Undo { barrier } => undos.push(format!("({id},{name},'{owner}',{barrier},{NOW})")),
            Action::Release => releases.push((id, owner)),
        }
    }
    let statements = [
        (!undos.is_empty()).then(|| undo(&undos.join(","))),
        (!acquires.is_empty()).then(|| acquire(&acquires.join(","))),
        Some(Row::select(requests.iter().map(|request| request.id), !acquires.is_empty())),
        (!releases.is_empty()).then(|| release(&releases)),
    ];
    statements.into_iter().flatten().collect::<Vec<_>>().join(";")
}

/// Performs [`Action::Acquire`] for each row of `values`. A key without a row is granted by inserting it.
///
/// A grant also removes the waiters ahead of the claim, whose reservations have expired. A repeated acquire always
/// changes the row, so that it waits for a semi-synchronous replica too.
fn acquire(values: &str) -> String {
    // The token of a new row is the current time.
    let now = "VALUES(token)";
    // The claim's entry in the queue, and the length of the entries ahead of it. That is all of them if it has none.
    let entry = format!("RIGHT(VALUES(owner), {ENTRY_LEN})");
    let offset = format!("LENGTH(SUBSTRING_INDEX(RTRIM(queue), {entry}, 1))");
    // When the reservations of the waiters ahead expire, as in `Row::turn`.
    let [(few, time_for_few), (many, time_for_many)] = RESERVATIONS;
    let turn = format!(
        "GREATEST(expires, released) \
         + LEAST({offset} DIV {ENTRY_LEN}, {few}) * {time_for_few} \
         + LEAST({offset} DIV {ENTRY_LEN}, {many}) * {time_for_many}"
    );
    let is_current = "barrier < VALUES(stamp)";
    // This is only valid after `owner` is assigned, and before `expires` is.
    let is_granted = format!("{is_current} AND owner = VALUES(owner) AND expires <= {now}");
    format!(
        "INSERT {TAG} INTO lock_lease (id, name, owner, barrier, token, expires, stamp, waits, client) \
         VALUES {values} \
         ON DUPLICATE KEY UPDATE \
           barrier = GREATEST(barrier, VALUES(barrier)), \
           owner = IF({is_current} AND expires <= {now} AND ({offset} = 0 OR {turn} <= {now}), VALUES(owner), owner), \
           token = IF({is_granted}, GREATEST(token + 1, {now}), token), \
           client = IF({is_granted}, VALUES(client), client), \
           queue = CASE \
             WHEN {is_granted} \
               THEN SUBSTRING(RTRIM(queue), {offset} + {ENTRY_LEN} + 1) \
             WHEN VALUES(waits) AND {is_current} AND owner <> VALUES(owner) AND LOCATE({entry}, queue) = 0 \
               THEN RPAD(CONCAT(RTRIM(queue), {entry}), \
                         LEAST((LENGTH(RTRIM(queue)) DIV {QUEUE_STEP} + 1) * {QUEUE_STEP}, \
                               {MAX_WAITERS} * {ENTRY_LEN}), \
                         ' ') \
             ELSE queue \
           END, \
           expires = IF({is_current} AND owner = VALUES(owner), GREATEST(expires + 1, VALUES(expires)), expires)"
    )
}

/// Performs [`Action::Undo`] for each row of `values`. It creates a missing row, because a delayed acquire must find
/// the barrier.
fn undo(values: &str) -> String {
    let entry = format!("RIGHT(VALUES(owner), {ENTRY_LEN})");
    let is_owner = format!("RIGHT(owner, {OWNER_SUFFIX_LEN}) = RIGHT(VALUES(owner), {OWNER_SUFFIX_LEN})");
    format!(
        "INSERT {TAG} INTO lock_lease (id, name, owner, barrier, cleaned) \
         VALUES {values} \
         ON DUPLICATE KEY UPDATE \
           barrier = GREATEST(barrier, VALUES(barrier)), \
           cleaned = VALUES(cleaned), \
           released = IF({is_owner} OR LOCATE({entry}, queue) = 1, cleaned, released), \
           queue = RPAD(REPLACE(queue, {entry}, ''), LENGTH(queue), ' '), \
           expires = IF({is_owner}, 0, expires), \
           owner = IF({is_owner}, '', owner)"
    )
}

/// Performs [`Action::Release`] for each of `locks`.
fn release(locks: &[(&Id, &OwnerId)]) -> String {
    let ids = list(locks.iter().map(|(id, _)| id));
    let suffixes = list(locks.iter().map(|(_, owner)| format!("RIGHT('{owner}', {OWNER_SUFFIX_LEN})")));
    format!(
        "UPDATE {TAG} {BY_ID} \
         SET owner = '', expires = 0, released = {NOW} \
         WHERE id IN ({ids}) AND RIGHT(owner, {OWNER_SUFFIX_LEN}) IN ({suffixes}) AND expires > {NOW}"
    )
}
