//! Deletes unused rows.

use lock_core::Error;

use crate::{
    client::Client,
    protocol::{
        row::Id,
        sweep::{delete_unused, find_unused},
    },
};

/// Deletes the unused rows among those that follow `start`.
pub(super) async fn sweep(client: Client, start: Id) {
    let delete = async {
        let ids = client.query(find_unused(start)).await?.rows()?;
        if !ids.is_empty() {
            client.query(delete_unused(&ids)).await?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = delete.await
        && !error.is_transient()
    {
        tracing::warn!(%error, "cannot delete unused rows of the lock table, so it will keep growing");
    }
}
