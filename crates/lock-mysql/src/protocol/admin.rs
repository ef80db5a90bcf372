//! The statements that list and evict holders.

use lock_core::{
    Evict,
    inspect::{Eviction, LockHolder},
};

use crate::protocol::{
    row::{ENTRY_LEN, Id, OWNER_SUFFIX_LEN},
    sql::{BY_ID, Hex, NOW, TAG},
};

/// The most rows that [`holders`] reads.
pub(crate) const PAGE_SIZE: usize = 1000;

/// The rows that [`holders`] reads.
pub(crate) enum Rows<'a> {
    Only(Id),
    /// The rows that follow this hexadecimal ID.
    After(&'a str),
}

/// The result of [`holders`]: the ID, name, owner, token, remaining lease, number of waiters, identity, and the
/// position in the page.
pub(crate) type HolderColumns = (String, String, String, u64, i64, usize, Option<String>, usize);

/// Reads one page of `rows`, under any prefix. Of many rows, it only returns held keys and the last of a full page.
pub(crate) fn holders(rows: &Rows) -> String {
    let columns = format!(
        "HEX(id) AS hex_id, name, owner, token, expires - {NOW} AS free_in, \
         LENGTH(RTRIM(queue)) DIV {ENTRY_LEN} AS waiting, client"
    );
    match rows {
        Rows::Only(id) => format!("SELECT {TAG} {columns}, 1 FROM lock_lease WHERE id = {id}"),
        Rows::After(id) => format!(
            "SELECT {TAG} * FROM (SELECT page.*, ROW_NUMBER() OVER (ORDER BY hex_id) AS number FROM ( \
               SELECT {columns} FROM lock_lease WHERE id > UNHEX({}) ORDER BY id LIMIT {PAGE_SIZE} \
             ) AS page) AS numbered \
             WHERE free_in >= 0 OR number = {PAGE_SIZE}",
            Hex(id)
        ),
    }
}

/// Takes the key from `holder` if it still has it, and stores `eviction`.
pub(crate) fn evict(id: Id, holder: &LockHolder, how: Evict, eviction: &Eviction) -> String {
    let (token, owner, eviction) = (holder.fencing_token.get(), Hex(&holder.id), Hex(eviction.to_text()));
    let end_lease = match how {
        Evict::ToldFirst => format!("owner = {}, expires = expires + 1", Hex(holder.placeholder_owner())),
        Evict::AtOnce => format!("owner = '', expires = 0, released = {NOW}"),
    };
    format!(
        "UPDATE {TAG} {BY_ID} \
         SET {end_lease}, eviction = {eviction} \
         WHERE id = {id} AND token = {token} \
           AND RIGHT(owner, {OWNER_SUFFIX_LEN}) = RIGHT({owner}, {OWNER_SUFFIX_LEN}) \
           AND expires > {NOW}"
    )
}

/// Reads the last eviction of a key.
pub(crate) fn eviction(id: Id) -> String {
    format!("SELECT {TAG} eviction FROM lock_lease WHERE id = {id}")
}
