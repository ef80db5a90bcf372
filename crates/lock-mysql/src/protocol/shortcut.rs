//! Short statements for a request that is sent alone. The server spends most of its time on parsing and reading, so
//! these read nothing, and only cover the usual case. If one changes no row, the ordinary statements follow.

use std::time::Duration;

use crate::protocol::{
    request::{Action, Request},
    server::select_source,
    sql::{BY_ID, CHECK_PRIMARY, Hex, NOW, TAG},
};

/// Returns the short statements for `request`, if it has any.
pub(crate) fn to_sql(request: &Request, client: &str) -> Option<String> {
    let Request { id, owner, action, .. } = request;
    match *action {
        // A held key would cost a second round trip. A claim that waits can afford that, but a race of attempts can't.
        Action::Acquire { is_first: true, waits: true, stamp, ttl, .. } => {
            Some(acquire(request, stamp, ttl, client))
        }
        Action::Release => Some(format!(
            "UPDATE {TAG} {BY_ID} SET owner = '', expires = 0, released = {NOW} \
             WHERE id = {id} AND owner = '{owner}' AND expires > {NOW}"
        )),
        Action::Acquire { .. } | Action::Read | Action::Undo { .. } => None,
    }
}

/// Grants a key that has no row, or was released and has no waiters. The source of the grant is
/// read afterward, with the same check as in `Row::select`.
///
/// The last insert ID is the token of a grant, and otherwise 0. The number of affected rows proves nothing, because
/// `CLIENT_FOUND_ROWS` makes it include unchanged rows.
fn acquire(Request { id, name, owner, .. }: &Request, stamp: u64, ttl: Duration, client: &str) -> String {
    let (name, client, ttl) = (Hex(name), Hex(client), ttl.as_micros());
    let select_source = select_source();
    let is_available = format!("expires = 0 AND barrier < {stamp}");
    // The barrier is compared again, because a cleanup that creates the row stores its owner ID there.
    let is_granted = format!("{is_available} AND owner = VALUES(owner)");
    format!(
        "INSERT {TAG} INTO lock_lease (id, name, owner, token, expires, client) \
         VALUES ({id},{name},'{owner}',LAST_INSERT_ID({NOW}),token+{ttl},{client}) \
         ON DUPLICATE KEY UPDATE \
           owner = IF({is_available} AND RTRIM(queue) = '' AND token < VALUES(token), VALUES(owner), owner), \
           token = IF({is_granted}, VALUES(token), token + LAST_INSERT_ID(0)), \
           client = IF({is_granted}, VALUES(client), client), \
           expires = IF({is_granted}, VALUES(expires), expires);\
         {select_source} AND {CHECK_PRIMARY} > 0"
    )
}
