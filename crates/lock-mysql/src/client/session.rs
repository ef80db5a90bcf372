//! Prepares a new connection for the lock protocol.

use std::{collections::BTreeMap, sync::Once};

use lock_core::Result;

use crate::{
    client::{
        connection::Connection,
        stalls::{Activity, COUNTERS, THREADS},
    },
    error::Cause,
};

/// Overrides the server's defaults that would break the protocol, or keep abandoned statements waiting. It then reads
/// the variables that only a cluster has.
const SETUP: &str = "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ; \
    SET autocommit = 1, sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', sql_select_limit = 1000000, \
    innodb_lock_wait_timeout = 1, lock_wait_timeout = 1; \
    SHOW VARIABLES WHERE Variable_name IN ('wsrep_on', 'group_replication_single_primary_mode', \
    'group_replication_consistency')";

/// Configures `connection`, and returns what the other sessions on `server` are doing.
pub(super) async fn prepare(connection: &mut Connection, server: &str) -> Result<Activity> {
    let response = match connection.query(&format!("{SETUP}; {THREADS}; {COUNTERS}")).await {
        // A proxy, or a server that is only compatible with MySQL, may reject the optional statements.
        Err(failure) if failure.cause == Cause::Other => {
            let response = connection.query(SETUP).await?;
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!(
                    server,
                    error = %failure.error,
                    "cannot check for stuck writes, so clients can use up the server's connections while it can't \
                     commit; allow SHOW PROCESSLIST and SHOW GLOBAL STATUS"
                );
            });
            response
        }
        result => result?,
    };
    if let Some(sql) = consistent_reads(&response.variables()) {
        connection.query(sql).await?;
    }
    Ok(Activity::new(response))
}

/// Returns the statement that makes a cluster's node apply all earlier commits before it runs one of our statements.
/// Otherwise a node that lags would report a held lock as lost, or a completed job as pending.
fn consistent_reads(variables: &BTreeMap<String, String>) -> Option<&'static str> {
    let value = |name: &str| variables.get(name).map(String::as_str);
    if value("wsrep_on") == Some("ON") {
        // On a node without a quorum, `DO` fails the login. With this setting, our queries would only seem blocked.
        return Some("DO 0; SET wsrep_sync_wait = 7");
    }
    // The sessions of the application may rely on our writes being applied everywhere, so `AFTER` is kept.
    match (value("group_replication_single_primary_mode")?, value("group_replication_consistency")) {
        ("ON", Some("EVENTUAL")) => Some("SET group_replication_consistency = 'BEFORE_ON_PRIMARY_FAILOVER'"),
        ("ON", _) => None,
        (_, Some("AFTER" | "BEFORE_AND_AFTER")) => {
            Some("SET group_replication_consistency = 'BEFORE_AND_AFTER'")
        }
        _ => Some("SET group_replication_consistency = 'BEFORE'"),
    }
}
