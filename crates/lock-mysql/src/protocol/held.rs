//! The statements on held locks, which aren't batched with other requests.

use std::time::Duration;

use lock_core::backend::OwnerId;

use crate::protocol::{
    row::{ENTRY_LEN, Id, Row},
    sql::{BY_ID, Hex, NOW, TAG, list},
};

/// Extends the leases of `locks` to `ttl`, and reads their rows.
pub(crate) fn extend(locks: &[(Id, OwnerId)], ttl: Duration) -> String {
    let (is_owned, ttl) = (is_owned(locks), ttl.as_micros());
    let select_rows = Row::select(locks.iter().map(|(id, _)| *id), false);
    format!(
        "UPDATE {TAG} {BY_ID} \
         SET expires = GREATEST(expires + 1, {NOW} + {ttl}) \
         WHERE {is_owned} AND expires > {NOW};\
         {select_rows}"
    )
}

/// Reads the IDs of those `locks` whose rows no other transaction has locked.
pub(crate) fn find_unblocked(locks: &[(Id, OwnerId)]) -> String {
    let is_owned = is_owned(locks);
    format!("SELECT id FROM {BY_ID} WHERE {is_owned} FOR UPDATE SKIP LOCKED")
}

/// Releases the lock of `holder`, grants it to `next` unless another waiter is first, and reads the row. `barrier` and
/// `stamp` work as in an acquire.
pub(crate) fn hand_over(
    id: Id,
    holder: OwnerId,
    next: OwnerId,
    barrier: u64,
    stamp: u64,
    ttl: Duration,
) -> String {
    let (is_owned, ttl, select_row) = (is_owned(&[(id, holder)]), ttl.as_micros(), Row::select([id], true));
    format!(
        "UPDATE {TAG} {BY_ID} \
         SET barrier = GREATEST(barrier, {barrier}), \
             released = {NOW}, \
             owner = IF(barrier < {stamp} AND LEFT(RTRIM(queue), {ENTRY_LEN}) IN ('', RIGHT('{next}', {ENTRY_LEN})), \
                        '{next}', ''), \
             token = IF(owner = '', token, GREATEST(token + 1, released)), \
             queue = IF(owner = '', queue, SUBSTRING(RTRIM(queue), {ENTRY_LEN} + 1)), \
             expires = IF(owner = '', 0, released + {ttl}) \
         WHERE {is_owned} AND expires > {NOW};\
         {select_row}"
    )
}

/// Moves a lease from the owner `old`, which has `token`, to the owner `new`. Its statements also read the row, and
/// still change it if they are repeated after a success.
pub(crate) struct Transfer {
    pub(crate) id: Id,
    pub(crate) old: OwnerId,
    pub(crate) new: OwnerId,
    pub(crate) token: u64,
    pub(crate) ttl: Duration,
}

impl Transfer {
    /// Keeps the token and the stored identity.
    pub(crate) fn with_same_token(&self) -> String {
        let Self { id, old, new, token, ttl } = self;
        let (ttl, select_row) = (ttl.as_micros(), Row::select([*id], false));
        format!(
            "UPDATE {TAG} {BY_ID} \
             SET expires = IF(owner = '{new}', expires + 1, {NOW} + {ttl}), \
                 owner = '{new}' \
             WHERE id = {id} AND owner IN ('{old}', '{new}') AND token = {token} AND expires > {NOW};\
             {select_row}"
        )
    }

    /// Grants a new token, and stores the identity `client`. `stamp` works as in an acquire.
    pub(crate) fn with_new_token(&self, stamp: u64, client: &str) -> String {
        let Self { id, old, new, token, ttl } = self;
        let (ttl, client, select_row) = (ttl.as_micros(), Hex(client), Row::select([*id], true));
        format!(
            "UPDATE {TAG} {BY_ID} \
             SET token = IF(owner = '{new}', token, GREATEST(token + 1, {NOW})), \
                 client = {client}, \
                 expires = IF(owner = '{new}', expires + 1, {NOW} + {ttl}), \
                 owner = '{new}' \
             WHERE id = {id} \
               AND (owner = '{new}' OR owner = '{old}' AND token = {token} AND barrier < {stamp}) \
               AND expires > {NOW};\
             {select_row}"
        )
    }
}

/// Stores the run history if `owner` holds the key. It also changes `expires`, because the server only counts a row
/// that changes, and the text may be the same.
pub(crate) fn write_record(id: Id, owner: OwnerId, text: &str) -> String {
    let (is_owned, text) = (is_owned(&[(id, owner)]), Hex(text));
    format!(
        "UPDATE {TAG} {BY_ID} \
         SET runs = {text}, expires = expires + 1 \
         WHERE {is_owned} AND expires > {NOW}"
    )
}

/// Reads the run history, whether or not the key is held.
pub(crate) fn read_record(id: Id) -> String {
    format!("SELECT {TAG} runs FROM lock_lease WHERE id = {id}")
}

/// Returns the condition for the rows of `locks` that still have their owners. An owner ID belongs to only one key.
fn is_owned(locks: &[(Id, OwnerId)]) -> String {
    let ids = list(locks.iter().map(|(id, _)| id));
    let owners = list(locks.iter().map(|(_, owner)| format!("'{owner}'")));
    format!("id IN ({ids}) AND owner IN ({owners})")
}
