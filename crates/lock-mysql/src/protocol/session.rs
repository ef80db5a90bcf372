//! The statements that prepare a connection, and check the server and its tables.

use std::collections::BTreeMap;

use crate::protocol::sql::{CHECK_PRIMARY, SETUP_SQL, TAG};

/// Overrides the server's defaults that would break the protocol, or keep abandoned statements waiting. It then reads
/// the variables that identify the server, and those that only a cluster has.
pub(crate) const CONFIGURE: &str = "\
    SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ; \
    SET autocommit = 1, \
        sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', \
        time_zone = '+00:00', \
        sql_select_limit = 1000000, \
        innodb_lock_wait_timeout = 1, \
        lock_wait_timeout = 1; \
    SHOW VARIABLES \
    WHERE Variable_name IN ('server_id', 'server_uuid', 'wsrep_on', 'group_replication_group_name', \
                            'group_replication_single_primary_mode', 'group_replication_consistency')";

/// Lists the running statements. On MySQL 9, reading `information_schema.processlist` instead fails while any statement
/// has an emoji or binary data.
pub(crate) const THREADS: &str = "SHOW PROCESSLIST";

/// Reads the counters of semi-synchronous replication, the ID of a Galera cluster, and the uptime with the time before
/// and after it.
pub(crate) const STATUS: &str = "\
    SELECT 'time_before' AS Variable_name, CONCAT(UNIX_TIMESTAMP()) AS Value; \
    SHOW GLOBAL STATUS \
    WHERE Variable_name LIKE 'Rpl_semi_sync%' OR Variable_name IN ('Uptime', 'wsrep_cluster_state_uuid'); \
    SELECT 'time_after' AS Variable_name, CONCAT(UNIX_TIMESTAMP()) AS Value";

/// Follows a write. If that is killed while it waits for a replica, MariaDB reports success unless a statement follows.
pub(crate) const CONFIRM_WRITE: &str = ";DO 0";

/// Runs `statements` unless the server is read-only. A write on a replica could break its replication.
pub(crate) fn on_primary(statements: &str) -> String {
    format!("SET @lock_mysql = {CHECK_PRIMARY};{statements}")
}

/// Reads the name, engine and comment of each table that the account can see.
pub(crate) fn describe_tables() -> String {
    format!(
        "SELECT {TAG} table_name, COALESCE(engine, ''), table_comment \
         FROM information_schema.tables \
         WHERE table_schema = DATABASE() AND table_name IN ('lock_lease', 'lock_fence')"
    )
}

/// Returns [`SETUP_SQL`] on one line and without comments, so that an error message can include it.
pub(crate) fn create_tables() -> String {
    let words = SETUP_SQL.lines().flat_map(|line| line.split("--").next()).flat_map(str::split_whitespace);
    words.collect::<Vec<_>>().join(" ")
}

/// Returns the statement that makes a cluster's node apply all earlier commits before it runs one of our statements.
/// Otherwise a node that lags would report a held lock as lost, or a completed job as pending.
pub(crate) fn consistent_reads(variables: &BTreeMap<String, String>) -> Option<&'static str> {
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
