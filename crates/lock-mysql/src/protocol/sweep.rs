//! The statements that delete unused rows.

use std::time::Duration;

use lock_core::backend::EVICTION_RETENTION;

use crate::protocol::{
    row::Id,
    sql::{BY_ID, Hex, NOW, TAG, list},
};

/// How many rows one sweep examines.
const SWEEP_SIZE: usize = 1000;

/// How long an unused row keeps its barrier and its token.
const RETENTION: Duration = Duration::from_secs(600);

/// Reads the IDs of the unused rows among those that follow `start`. This is a plain read, because a `DELETE` would
/// lock every row that it scans.
pub(crate) fn find_unused(start: Id) -> String {
    let is_unused = is_unused();
    format!(
        "SELECT {TAG} id \
         FROM (SELECT id, {is_unused} AS unused \
               FROM lock_lease \
               WHERE id > {start} \
               ORDER BY id LIMIT {SWEEP_SIZE}) AS candidates \
         WHERE unused"
    )
}

/// Deletes those of the rows `ids` that are still unused.
pub(crate) fn delete_unused(ids: &[Vec<u8>]) -> String {
    let (ids, is_unused) = (list(ids.iter().map(Hex)), is_unused());
    format!("DELETE {TAG} lock_lease FROM {BY_ID} WHERE id IN ({ids}) AND {is_unused}")
}

/// Returns the condition for a row that has no run history, and hasn't been used for its retention time.
fn is_unused() -> String {
    let (retention, eviction_retention) = (RETENTION.as_micros(), EVICTION_RETENTION.as_micros());
    format!(
        "runs IS NULL \
         AND GREATEST(token, expires, released, cleaned) \
             < {NOW} - IF(eviction IS NULL, {retention}, {eviction_retention})"
    )
}
