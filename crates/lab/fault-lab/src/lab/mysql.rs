//! Sets up MySQL replication, and promotes a replica.

use anyhow::Result;
use test_cluster::{Mysql, eventually};

use super::HANG_TIMEOUT;

/// Starts a primary and a read-only replica, for which commits don't wait.
pub(crate) fn asynchronous() -> Result<[Mysql; 2]> {
    let [primary, replica] = Mysql::semi_synchronous()?;
    // MariaDB and MySQL have different names for this variable.
    let disable = |role| primary.sql(&format!("SET GLOBAL rpl_semi_sync_{role}_enabled = 0"));
    disable("master").or_else(|_| disable("source"))?;
    Ok([primary, replica])
}

/// Waits until `replica` has applied all that `primary` has committed. Call this only once for each primary.
pub(crate) fn catch_up(primary: &Mysql, replica: &Mysql) -> Result<()> {
    primary.sql("CREATE TABLE marker (id INT)")?;
    eventually("the replica to catch up", HANG_TIMEOUT, || replica.sql("SELECT id FROM marker").map(drop))
}

pub(crate) fn promote(replica: &Mysql) -> Result<()> {
    replica.sql("STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF").map(drop)
}
