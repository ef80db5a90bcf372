//! Deletes unused rows.

use std::time::Duration;

use lock_core::{Error, backend::EVICTION_RETENTION};

use crate::{
    client::Client,
    protocol::{
        row::Id,
        sql::{BY_ID, Hex, NOW, TAG, list},
    },
};

/// How many rows one sweep examines.
const SWEEP_SIZE: usize = 1000;

/// How long an unused row keeps its barrier and its token.
const RETENTION: Duration = Duration::from_secs(600);

/// Deletes the unused rows among those that follow `start`. It finds them with a plain read, because a `DELETE` would
/// lock every row that it scans.
pub(super) async fn sweep(client: Client, start: Id) {
    let age = format!("IF(eviction IS NULL, {}, {})", RETENTION.as_micros(), EVICTION_RETENTION.as_micros());
    let is_unused = format!("runs IS NULL AND GREATEST(token, expires, released, cleaned) < {NOW} - {age}");
    let page = format!("SELECT id, {is_unused} AS unused FROM lock_lease WHERE id > {start} ORDER BY id");
    let delete = async {
        let find = format!("SELECT id FROM ({page} LIMIT {SWEEP_SIZE}) AS candidates WHERE unused");
        let ids = list(client.query(find).await?.rows::<Vec<u8>>()?.into_iter().map(Hex));
        if !ids.is_empty() {
            client
                .query(format!("DELETE {TAG} lock_lease FROM {BY_ID} WHERE id IN ({ids}) AND {is_unused}"))
                .await?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = delete.await
        && !error.is_transient()
    {
        tracing::warn!(%error, "cannot delete unused rows of the lock table, so it will keep growing");
    }
}
