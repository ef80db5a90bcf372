//! The row `%server`, which decides whether to start a recovery pause, and the markers that show a loss of that row.

use lock_core::__private::ServerRow;

use crate::protocol::sql::{Hex, NOW, TAG};

/// The SHA-256 of `%server`. No key has this ID, because the name of a key contains a space.
const ID: &str = "x'b735937e2501bc39f4d7a3637f30785095b01e5d253e401cccaed5a7855d9a3f'";

/// Identifies the data that a grant came from. It includes the server's ID unless the server is a node of a cluster,
/// because a proxy can replace the server behind an open connection.
const SOURCE: &str = "token + waits * @@server_id";

/// Pairs of statements that create a marker and find it. Each can lack a permission. The row outlasts a loss of
/// `lock_lease`, and the view outlasts a migration that drops both tables.
pub(crate) const MARKERS: [(&str, &str); 2] = [
    (
        "INSERT IGNORE INTO lock_fence (id, token) VALUES ('', 0)",
        "SELECT 1 FROM lock_fence WHERE id = CAST('' AS BINARY(32))",
    ),
    (
        "CREATE SQL SECURITY INVOKER VIEW lock_lease_marker AS SELECT 1 AS was_used",
        "SELECT 1 FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = 'lock_lease_marker'",
    ),
];

/// The result of [`read`]: the time, the second in which the table was created, the server's ID, whether commits
/// survive a crash, and the source of grants. The fields of a [`ServerRow`] follow.
pub(crate) type Columns =
    (i64, Option<i64>, u64, bool, Option<i64>, Option<i64>, Option<String>, Option<u64>, Option<i64>);

pub(crate) fn read() -> String {
    format!(
        "SELECT {TAG} {NOW}, \
                (SELECT CAST(UNIX_TIMESTAMP(create_time) AS SIGNED) FROM information_schema.tables \
                 WHERE table_schema = DATABASE() AND table_name = 'lock_lease'), \
                @@server_id, \
                @@innodb_flush_log_at_trx_commit NOT IN (0, 2) AND (NOT @@log_bin OR @@sync_binlog = 1), \
                {SOURCE}, token, client, stamp, released \
         FROM (SELECT 1) AS one LEFT JOIN lock_lease ON id = {ID}"
    )
}

/// Returns the query for the source of grants. It must follow them, because the table can be replaced at any time.
pub(crate) fn select_source() -> String {
    format!("SELECT {SOURCE} FROM lock_lease WHERE id = {ID}")
}

/// Stores `row`, unless another client has changed its ID from `expected`. Its `runs` protects it from sweeps.
pub(crate) fn write(row: &ServerRow, expected: Option<i64>, is_cluster: bool) -> String {
    let ServerRow { id, text, pause, paused_until } = row;
    let (text, pause, is_single) = (Hex(text), pause.as_micros(), !is_cluster);
    let is_expected = format!("token = {}", expected.unwrap_or(-1));
    format!(
        "INSERT {TAG} INTO lock_lease (id, name, runs, token, client, stamp, released, waits) \
         VALUES ({ID}, '%server', '', {id}, {text}, {pause}, {paused_until}, {is_single}) \
         ON DUPLICATE KEY UPDATE \
           client = IF({is_expected}, VALUES(client), client), \
           stamp = IF({is_expected}, GREATEST(stamp, VALUES(stamp)), stamp), \
           released = IF({is_expected}, VALUES(released), released), \
           waits = IF({is_expected}, VALUES(waits), waits), \
           token = IF({is_expected}, VALUES(token), token)"
    )
}
