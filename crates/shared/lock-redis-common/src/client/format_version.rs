//! The version of the format in which a server stores the locks of a prefix.

use lock_core::{
    Result,
    backend::{FORMAT, check_format},
};
use redis::{RedisResult, cmd};

use crate::client::connection::Connection;

pub(crate) async fn read(connection: &Connection, name: &str) -> RedisResult<Option<String>> {
    connection.query(cmd("GET").arg(name)).await
}

/// Rejects the stored format version `found` if it isn't supported. If there is none, stores the current one.
pub(crate) async fn check_or_store(connection: &Connection, name: &str, found: Option<String>) -> Result<()> {
    let found = match found {
        // If the server is out of memory or denies this write, it can't store locks in any format either.
        None => match connection.query(cmd("SET").arg(name).arg(FORMAT).arg("NX")).await {
            Ok(None::<String>) => read(connection, name).await.ok().flatten(),
            _ => None,
        },
        found => found,
    };
    found.map_or(Ok(()), |found| check_format(&found))
}
