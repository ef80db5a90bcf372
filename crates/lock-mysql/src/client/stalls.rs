//! Detects a server on which the statements of a new connection would only get stuck.
//!
//! A connection without a response may be half-open, and must then be replaced. But its commit may also be waiting for
//! a replica or a disk. Closing the socket doesn't stop that server thread, so replacements would use up the server's
//! connections. Only the server can tell the two apart, so each new connection asks it.

use std::time::Duration;

use lock_core::{Error, ErrorKind, Result};
use mysql_async::Row;
use tokio::time::{self, Instant};

use crate::{
    client::connection::{Connection, Response, text},
    protocol::{session::STATUS, sql::TAG},
};

/// What the other sessions on a server were doing at one time, according to its process list and [`STATUS`].
pub(super) struct Activity(pub(super) Response);

impl Activity {
    /// Fails if statements are stuck. `abandoned` has the IDs of the connections that this locker has given up on.
    pub(super) async fn check(
        self,
        connection: &mut Connection,
        abandoned: &[u32],
        timeout: Duration,
    ) -> Result<()> {
        let database = connection.conn.opts().db_name().unwrap_or_default();
        // Other clients' statements count too, or every restart and every cron job would leave a thread behind.
        let is_stuck = |thread: &Row| {
            text(thread, "db").eq_ignore_ascii_case(database)
                && text(thread, "Info").contains(TAG)
                && (text(thread, "Time").parse().is_ok_and(|seconds: u64| seconds > timeout.as_secs() + 2)
                    || text(thread, "Id").parse().is_ok_and(|id| abandoned.contains(&id)))
        };
        if self.0.rows.iter().any(is_stuck) || self.is_replica_stalled(connection, timeout / 4 * 3).await? {
            let message = "earlier statements on lock_lease are stuck, for example because a semi-synchronous replica \
                           is down; check what they are waiting for with SHOW PROCESSLIST";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }

    /// Returns whether commits are waiting for a replica, and none completes within `limit`. This covers the sessions
    /// of other accounts, which the process list hides.
    async fn is_replica_stalled(&self, connection: &mut Connection, limit: Duration) -> Result<bool> {
        let Some(completed) = self.completed_commits_if_waiting() else { return Ok(false) };
        let start = Instant::now();
        while start.elapsed() < limit {
            time::sleep(start.elapsed().min(limit / 8)).await;
            if Self(connection.query(STATUS).await?).completed_commits_if_waiting() != Some(completed) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns how many commits have completed, or `None` if no session is waiting for a semi-synchronous replica.
    fn completed_commits_if_waiting(&self) -> Option<u64> {
        let variables = self.0.variables();
        // The names contain `source` or `master`, depending on the server.
        let count = |suffix: &str| -> u64 {
            let values = variables.iter().filter(|(name, _)| name.ends_with(suffix));
            values.filter_map(|(_, value)| value.parse::<u64>().ok()).sum()
        };
        // On MariaDB, `RESET MASTER` can make this count wrap around.
        (1..1 << 31).contains(&count("_wait_sessions")).then(|| count("_yes_tx") + count("_no_tx"))
    }
}
