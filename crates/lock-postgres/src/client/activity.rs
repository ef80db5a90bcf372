//! Asks the server what other sessions are doing with the lock table.

use std::time::{Duration, Instant};

use lock_core::Result;
use tokio::time;

use crate::{
    client::connection::{Connection, Param},
    config::Target,
    error::{self, ErrorClass},
};

/// One long transaction that writes to the table may be a migration. If it is a stuck commit, a second one follows.
const MIN_STUCK_WRITERS: usize = 2;

/// The range of the time between two samples. It grows, because healthy commits finish quickly.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
const MAX_INTERVAL: Duration = Duration::from_millis(250);

/// One result of `stalls.sql`.
pub(super) struct Activity {
    pub(super) oldest_statement: Duration,
    pub(super) standby_wait: Duration,
    pub(super) has_hidden_own_statement: bool,
    hidden_writers: Vec<String>,
}

impl Activity {
    /// Returns `None` if the server doesn't allow the query. `process_ids` are the locker's other connections.
    pub(super) async fn sample(
        connection: &Connection,
        target: &Target,
        process_ids: Vec<String>,
    ) -> Result<Option<Self>> {
        if !connection.may_read_activity {
            return Ok(None);
        }
        let params = [target.schema().into(), Param::Texts(process_ids)];
        let row = match connection.query(include_str!("../../sql/stalls.sql"), &params).await {
            Ok(mut rows) => rows.remove(0),
            Err(error) if error::classify(&error) == ErrorClass::Unknown => {
                return Err(error::request_error(error, &target.server()));
            }
            Err(_) => return Ok(None),
        };
        let age = |column: usize| Duration::from_millis(row.get::<_, i64>(column).try_into().unwrap_or(0));
        Ok(Some(Self {
            oldest_statement: age(0),
            standby_wait: age(1),
            has_hidden_own_statement: row.get(2),
            hidden_writers: row.get(3),
        }))
    }

    /// Returns whether the hidden writers of this sample are still running after `limit`. The server doesn't show their
    /// age, so this has to wait until they finish.
    pub(super) async fn hidden_writers_outlast(
        &self,
        limit: Duration,
        connection: &Connection,
        target: &Target,
    ) -> Result<bool> {
        let start = Instant::now();
        let mut writers: Vec<String> = self.hidden_writers.clone();
        while writers.len() >= MIN_STUCK_WRITERS {
            if start.elapsed() >= limit {
                return Ok(true);
            }
            time::sleep(start.elapsed().clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
            let Some(later) = Self::sample(connection, target, Vec::new()).await? else { break };
            writers.retain(|writer| later.hidden_writers.contains(writer));
        }
        Ok(false)
    }
}
