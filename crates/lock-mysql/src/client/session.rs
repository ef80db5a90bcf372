//! Prepares a new connection for the lock protocol.

use lock_core::{__private::is_first_warning, Result};

use crate::{
    client::{connection::Connection, stalls::Activity},
    error::Cause,
    protocol::session::{CONFIGURE, COUNTERS, THREADS, consistent_reads},
};

/// Configures `connection`, and returns what the other sessions on `server` are doing.
pub(super) async fn prepare(connection: &mut Connection, server: &str) -> Result<Activity> {
    let response = match connection.query(&format!("{CONFIGURE}; {THREADS}; {COUNTERS}")).await {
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
    if let Some(sql) = consistent_reads(&response.variables()) {
        connection.query(sql).await?;
    }
    Ok(Activity(response))
}
