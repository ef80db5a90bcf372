//! Prepares a new connection for the lock protocol.

use std::sync::Arc;

use lock_core::{__private::is_first_warning, Result};

use crate::{
    client::{connection::Connection, origin::Origin, stalls::Activity},
    error::Cause,
    protocol::session::{CONFIGURE, STATUS, THREADS, consistent_reads},
};

/// Configures `connection`, records its origin, and returns what the other sessions on `server` are doing.
pub(super) async fn prepare(connection: &mut Connection, server: &str) -> Result<Activity> {
    let response = match connection.query(&format!("{CONFIGURE}; {THREADS}; {STATUS}")).await {
        // A proxy, or a server that is only compatible with MySQL, may reject the optional statements.
        Err(failure) if failure.cause == Cause::Other => {
            let response = connection.query(CONFIGURE).await?;
            let message = "cannot check for stuck writes, so clients can use up the server's connections while it \
                           can't commit; allow SHOW PROCESSLIST and SHOW GLOBAL STATUS";
            if is_first_warning(server, message) {
                tracing::warn!(server, error = %failure.error, "{message}");
            }
            response
        }
        result => result?,
    };
    let mut variables = response.variables();
    connection.origin = loop {
        match Origin::parse(&variables) {
            Some(origin) => break Some(Arc::new(origin)),
            None => variables.extend(connection.query(STATUS).await?.variables()),
        }
    };
    if let Some(sql) = consistent_reads(&variables) {
        connection.query(sql).await?;
    }
    Ok(Activity(response))
}
