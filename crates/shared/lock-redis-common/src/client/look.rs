//! Makes a server check its gate without a request for a lock; see `look.lua`.

use std::sync::Arc;

use futures_util::{FutureExt, future::join_all};
use redis::{RedisResult, Value};

use crate::{
    client::{connection::Connection, gate::ConnectionGate},
    protocol::scripts::LOOK,
};

impl ConnectionGate {
    /// Runs `look.lua` on a single server. Returns the server's ID, and whether `report` has renewed its term.
    pub(super) async fn look(&self, connection: &Connection, report: &[&str]) -> RedisResult<(String, bool)> {
        let (server_id, is_proven, is_replicated): (String, bool, bool) =
            connection.run(&LOOK, self.open_key().as_slice(), report).await?;
        if is_replicated {
            self.settings.replicated.lock().clone_from(&server_id);
        }
        Ok((server_id, is_proven))
    }

    /// Makes the server behind a new connection check itself, so that a pause starts as early as possible.
    pub(super) async fn greet(&self, connection: &Connection) -> RedisResult<()> {
        if self.open_key().is_none() {
            return Ok(());
        }
        let port = self.settings.local_port.as_deref().unwrap_or("none");
        let replicated = self.settings.replicated.lock().clone();
        match self.look(connection, &["local_port", port, "replicated", &replicated]).await {
            Err(error) if error.is_io_error() => Err(error),
            // A server that can't write now fails the first request, with a better message.
            _ => Ok(()),
        }
    }

    /// Starts the pause in all buckets of a cluster. Otherwise each would pause when it is first used.
    pub(super) fn pause_all_buckets(&self, connection: &Connection) {
        if self.open_key().is_some() {
            return;
        }
        let (settings, connection) = (Arc::clone(&self.settings), connection.clone());
        let look_at_all = || async move {
            let look = async |bucket: u8| {
                let open_key = format!("{}{{{bucket:02x}}}{}", settings.stem, settings.suffix);
                connection.run::<Value>(&LOOK, &[&open_key], &[]).await
            };
            join_all((0..=u8::MAX).map(look)).await;
            Ok(())
        };
        self.upkeep.run(|| None, look_at_all).now_or_never();
    }
}
