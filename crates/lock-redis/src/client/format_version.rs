//! The number of the format in which a server keeps the locks of a prefix.

use lock_core::{
    Result,
    backend::{FORMAT, check_format},
};
use redis::{RedisResult, cmd};

use crate::client::connection::Connection;

pub(crate) async fn read(connection: &Connection, name: &str) -> RedisResult<Option<String>> {
    connection.query(cmd("GET").arg(name)).await
}

/// Refuses the format `found` if this version does not know it. If there is none yet, writes down this version's
/// format.
pub(crate) async fn settle(connection: &Connection, name: &str, found: Option<String>) -> Result<()> {
    let found = match found {
        // A server that takes no number, for want of memory or of rights, takes no locks in any format either.
        None => match connection.query(cmd("SET").arg(name).arg(FORMAT).arg("NX")).await {
            Ok(None::<String>) => read(connection, name).await.ok().flatten(),
            _ => None,
        },
        found => found,
    };
    found.map_or(Ok(()), |found| check_format(&found))
}
