//! The public statements, and the parts that the other statements share.

use std::fmt::{self, Write};

/// Creates the tables `lock_lease` and `lock_fence`. Run it in a migration if the application's account isn't allowed
/// to create tables. It contains two statements, and changes nothing if the tables exist.
pub const SETUP_SQL: &str = include_str!("../../sql/setup.sql");

/// Fences a transaction. Bind the key and the fencing token, and run it as the transaction's **first** statement. The
/// [crate documentation](crate) has an example.
///
/// It fails with SQLSTATE 22003 if a transaction with a larger token has committed. You must then roll back, because
/// the server only aborts the statement. It doesn't check that the lock is still held.
///
/// Outside a transaction, it protects nothing. MariaDB then fails it with the same SQLSTATE, but MySQL can't detect
/// that.
// A plain statement can't raise an error of its own, so it overflows. The server's message quotes the expression.
// An existing row first gets the token minus one, because a cluster only detects conflicts on rows that have changed.
pub const FENCE_SQL: &str = "\
    INSERT INTO lock_fence (id, token) \
    SELECT UNHEX(SHA2(CONVERT(? USING utf8mb4), 256)), ? \
    FROM (SELECT 1 AS step UNION ALL SELECT 0) AS steps \
    /*M! WHERE (LENGTH('FENCE_SQL needs a transaction') * (@@autocommit AND NOT @@in_transaction)) \
               + 9223372036854775807 > 0 */ \
    ORDER BY step DESC \
    ON DUPLICATE KEY UPDATE \
      token = IF(token <= VALUES(token), \
                 VALUES(token) - step, \
                 LENGTH('stale fencing token') + token + 9223372036854775807)";

/// The time at which the statement started, whatever the session's time zone is.
pub(crate) const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, TIMESTAMP'1970-01-01 00:00:00', UTC_TIMESTAMP(6))";

/// Overflows on a read-only server, which would still accept an administrator's writes. Keep it out of writes, because
/// replicas may execute them. MariaDB can report the variable as a word.
pub(crate) const CHECK_PRIMARY: &str = "(CONCAT(@@read_only) NOT IN ('0', 'OFF')) + 9223372036854775807";

/// Identifies our statements in the server's process list.
pub(crate) const TAG: &str = "/* lock-mysql */";

/// The lock table in a write. Without the hint, the server scans a small table, which locks the rows of other keys.
pub(crate) const BY_ID: &str = "lock_lease FORCE INDEX (PRIMARY)";

/// Displays bytes as an SQL literal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Hex<T>(pub(crate) T);

impl<T: AsRef<[u8]>> fmt::Display for Hex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("x'")?;
        for nibble in self.0.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]) {
            f.write_char(b"0123456789abcdef"[usize::from(nibble)].into())?;
        }
        f.write_char('\'')
    }
}

/// Separates `items` with commas.
pub(crate) fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}
