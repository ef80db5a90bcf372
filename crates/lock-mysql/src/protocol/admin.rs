//! The statements that list and evict holders.

use lock_core::{Evict, Eviction, LockHolder};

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

/// The result of [`holders`]: the ID, name, owner, token, remaining lease, number of waiters, and identity.
pub(crate) type HolderColumns = (String, String, String, u64, i64, usize, Option<String>);

/// Reads one page of `rows`, including those of free keys and of other prefixes.
pub(crate) fn holders(rows: &Rows) -> String {
    let is_wanted = match rows {
        Rows::Only(id) => format!("id = {id}"),
        Rows::After(id) => format!("id > UNHEX({})", Hex(id)),
    };
    format!(
        "SELECT {TAG} HEX(id), name, owner, token, expires - {NOW}, LENGTH(RTRIM(queue)) DIV {ENTRY_LEN}, client \
         FROM lock_lease \
         WHERE {is_wanted} \
         ORDER BY id LIMIT {PAGE_SIZE}"
    )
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
