//! The format of the entries in the queue of a key, which `setup_queue.sql` describes, and the placeholders with which
//! the SQL reads those entries and the row of their key.
//!
//! These are not SQL functions, because a role may only have been granted `EXECUTE` on those of an older version.

use std::time::Duration;

use crate::protocol::names::INBOX_PREFIX;

/// The name and the expansion of each placeholder. `#1` and `#2` are its arguments, which can't contain parentheses. An
/// expansion can use the placeholders after it.
const PLACEHOLDERS: [(&str, &str); 23] = [
    // Whether the key of the row #1 was released or its lease has expired. It may still be reserved or fenced.
    ("is_free", "#1.owner IS NULL OR #1.until < clock_timestamp()"),
    ("is_reader_group", "starts_with(#1, 'shared_lock:')"),
    // Whether the group #1 has a reader whose lease has not expired.
    (
        "has_readers",
        "EXISTS (SELECT FROM public.lock_lease AS share WHERE is_share_of(#1) AND share.until > clock_timestamp())",
    ),
    ("is_share_of", "share.name > shares_of(#1) || ':' AND share.name < shares_of(#1) || ';'"),
    ("shares_of", "'%share:' || substr(#1, 13)"),
    ("has_writer", "EXISTS (SELECT FROM unnest(#1) AS entry WHERE NOT is_reader(entry))"),
    // The token for the next grant of the row #1, which is at least #2. A row without a TTL was inserted by an undo,
    // possibly while the sweep deleted the key's previous row, so its next token must also exceed all deleted ones.
    (
        "next_token",
        "greatest(#1.token + 1, #2, \
         (SELECT deleted.token + 1 FROM public.lock_lease AS deleted WHERE deleted.name = '' AND #1.ttl = 0))",
    ),
    // Whether the stored entry #1 must be replaced with #2, because they differ in more than their time, or because a
    // polling waiter is due to refresh it. NULL if #1 is NULL.
    ("is_outdated", "left(#1, 56) <> left(#2, 56) OR (polls(#1) AND age_of(#1) > 5000)"),
    ("owner_of", "left(#1, 32)"),
    // A session never conflicts with its own advisory locks, so it has to check its own channels separately. Those of
    // older clients are missing from the setting, but they never stop listening.
    (
        "is_alive",
        "is_alive_elsewhere(#1) OR channel_of(#1) IN (SELECT pg_listening_channels()) \
         OR strpos(concat(current_setting('lock.inboxes', true)), channel_of(#1)) > 0",
    ),
    // A polling waiter refreshes its entry every five seconds. Older clients take no advisory lock, so they always
    // count as alive.
    (
        "is_alive_elsewhere",
        "CASE WHEN polls(#1) THEN age_of(#1) < 15000 WHEN starts_with(channel_of(#1), 'inbox_prefix()') \
         THEN NOT pg_try_advisory_xact_lock(hashtextextended(channel_of(#1), 0)) ELSE true END",
    ),
    (
        "channel_of",
        "CASE WHEN is_channel(#1) THEN #1 \
         ELSE 'inbox_prefix()' || substr(#1, 33, 16) || CASE WHEN is_reader(#1) THEN 'r' ELSE '' END END",
    ),
    ("is_channel", "starts_with(#1, 'lock_')"),
    ("is_reader", "substr(#1, 49, 1) IN ('r', 'R')"),
    ("polls", "substr(#1, 49, 1) IN ('W', 'R')"),
    // How many more ms the waiter #1 has for its next request.
    ("grace_of", "CASE WHEN substr(#1, 50, 7) = '0000001' THEN max_grace() ELSE 0 END"),
    ("max_grace", "2000"),
    ("ttl_of", "('x' || substr(#1, 50, 7))::bit(28)::integer"),
    ("age_of", "(stamp() - ('x' || substr(#1, 57, 7))::bit(28)::integer) & 268435455"),
    ("stamp", "(date_part('epoch', clock_timestamp()) * 1000)::bigint & 268435455"),
    // The entry of the owner id #2 in the queue #1, or NULL.
    ("entry_of", "left(#2 || nullif(split_part(array_to_string(#1, ' '), #2, 2), ''), 63)"),
    ("ms_since", "date_part('epoch', clock_timestamp() - #1) * 1000"),
    // A token is the time of its grant, unless the clock has moved backward.
    ("ms_since_grant", "date_part('epoch', clock_timestamp()) * 1000 - #1 / 1000"),
];

/// Replaces the [`PLACEHOLDERS`] in `sql`.
pub(crate) fn expand(sql: &str) -> String {
    let mut sql = sql.to_owned();
    for (name, expansion) in PLACEHOLDERS {
        let call = format!("{name}(");
        let mut from: usize = 0;
        while let Some(start) = sql[from..].find(&call).map(|offset| from + offset) {
            from = start + call.len();
            // The end of a longer name, such as `clock_timestamp`.
            if sql[..start].ends_with(|character: char| character.is_alphanumeric() || character == '_') {
                continue;
            }
            let end = from + sql[from..].find(')').expect("the parenthesis is closed");
            let (first, second) = sql[from..end].split_once(", ").unwrap_or((&sql[from..end], ""));
            let expanded = format!("({})", expansion.replace("#1", first).replace("#2", second));
            sql.replace_range(start..=end, &expanded);
            from = start;
        }
    }
    sql.replace("inbox_prefix()", INBOX_PREFIX)
}

/// Returns the part of an entry that describes the locker. `direct_ttl` is the TTL with which a release may grant it a
/// key.
pub(crate) fn address(
    inbox: u64,
    is_reader: bool,
    listens: bool,
    is_slow: bool,
    direct_ttl: Option<Duration>,
) -> String {
    let kind = if is_reader { 'r' } else { 'w' };
    let kind = if listens { kind } else { kind.to_ascii_uppercase() };
    let ttl: Duration = direct_ttl.filter(|_| listens && !is_reader).unwrap_or_default();
    // No version of `lock_release` grants a TTL of 1 ms, because a third of it rounds down to zero.
    format!("{inbox:016x}{kind}{:07x}", if is_slow { 1 } else { ttl.as_millis() })
}
