//! Limits the connections of one locker, including those that it has replaced.
//!
//! A connection without a response may be half-open, or its statement may be stuck, for example while the synchronous
//! standby is down. The first must be replaced. Replacing the second would fill the server, because the next statement
//! gets stuck too, and closing a socket doesn't stop its server process. Only the server can tell the two apart, so a
//! new connection asks it before it writes anything.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use lock_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::{
    client::{
        activity::Activity,
        connection::Connection,
        health::{overdue_after, unresponsive_after},
        table::Table,
    },
    config::{Target, connect::warn_once},
    protocol::lineage::Lineage,
};

/// The main, the spare and both extra connections.
const MAX_CONNECTIONS: usize = 4;

/// A shorter wait for the standby is not treated as an outage, however short the request timeout is.
const MIN_STANDBY_WAIT: Duration = Duration::from_secs(1);

/// The range of the time until the server is asked again. It grows with the age of the stall.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(5);

const STANDBY_IS_DOWN: &str = "commits are waiting for a synchronous standby that doesn't respond; restart the \
                               standby, or remove it from synchronous_standby_names";

const STANDBY_SEEMS_DOWN: &str = "transactions on the lock table don't finish, probably because commits are waiting \
                                  for a synchronous standby; restart the standby, or check pg_stat_activity as an \
                                  administrator";

const CANNOT_CHECK: &str = "cannot check whether commits are waiting for a synchronous standby, so clients could use \
                            up the server's connections while it is down; allow this role to read pg_stat_activity \
                            and pg_locks";

const IS_STUCK: &str = "earlier statements on the lock table are stuck, so no further connection is opened; check \
                        what they are waiting for in pg_stat_activity";

#[derive(Default)]
pub(super) struct ConnectionLimit {
    /// The oldest connection comes first.
    admitted: Mutex<Vec<Admitted>>,
    /// Why the last connection was not admitted, and until when that applies.
    stall: Mutex<Option<(Error, Instant)>>,
}

struct Admitted {
    connection: Weak<Connection>,
    /// It outlives `connection` until the last response has arrived.
    task: AbortHandle,
    process_id: i32,
}

impl ConnectionLimit {
    /// Fails if the server was recently found to be stalled.
    pub(super) fn check_stall(&self) -> Result<()> {
        match &*self.stall.lock() {
            Some((error, until)) if Instant::now() < *until => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Returns whether an extra connection would leave room for the spare one.
    pub(super) fn has_room_for_extra(&self) -> bool {
        self.process_ids().len() + 1 < MAX_CONNECTIONS
    }

    /// Fails if the statements of a new connection would only get stuck too.
    pub(super) async fn check_server(
        &self,
        connection: &Connection,
        target: &Target,
        table: &Table,
        request_timeout: Duration,
    ) -> Result<()> {
        let process_ids = self.process_ids();
        let is_full = process_ids.len() >= MAX_CONNECTIONS;
        // This includes the first connection, or every restart and every cron job would leave a process behind.
        let needs_standby = connection.waits_for_standby && table.is_writer();
        if !is_full && !needs_standby {
            return Ok(());
        }
        let standby_limit = overdue_after(request_timeout).max(MIN_STANDBY_WAIT);
        let (message, pause) = match Activity::sample(connection, target, process_ids).await? {
            Some(seen) if needs_standby && seen.standby_wait >= standby_limit => {
                (STANDBY_IS_DOWN, seen.oldest_statement / 4)
            }
            Some(seen)
                if needs_standby
                    && seen.hidden_writers_outlast(standby_limit, connection, target).await? =>
            {
                (STANDBY_SEEMS_DOWN, request_timeout)
            }
            Some(seen) if is_full && seen.has_hidden_own_statement => (IS_STUCK, request_timeout),
            Some(seen) if is_full && seen.oldest_statement >= unresponsive_after(request_timeout) => {
                (IS_STUCK, seen.oldest_statement / 4)
            }
            Some(_) => return Ok(()),
            None if is_full => (IS_STUCK, request_timeout),
            None => {
                warn_once(&target.server(), CANNOT_CHECK);
                return Ok(());
            }
        };
        // A standby may have been promoted.
        target.avoid_last_host();
        let error =
            Error::new(ErrorKind::Unavailable, message).with_server(&target.server()).without_effect();
        let pause = pause.clamp(MIN_PAUSE, MAX_PAUSE);
        let until = Instant::now() + pause.mul_f64(rand::random_range(0.75..=1.0));
        *self.stall.lock() = Some((error.clone(), until));
        Err(error)
    }

    /// Counts a connection that has passed [`check_server`](Self::check_server). At the limit, this closes the oldest
    /// unresponsive one, which must be half-open or lead to another server.
    pub(super) fn admit(&self, connection: &Arc<Connection>) {
        let is_given_up = |old: &Admitted| {
            old.connection.upgrade().is_none_or(|old| old.health.is_unresponsive() || !old.is_usable())
        };
        let mut admitted = self.admitted.lock();
        admitted.retain(|old| !old.task.is_finished());
        while admitted.len() >= MAX_CONNECTIONS
            && let Some(index) = admitted.iter().position(is_given_up)
        {
            admitted.remove(index).task.abort();
        }
        admitted.push(Admitted {
            connection: Arc::downgrade(connection),
            task: connection.task.clone(),
            process_id: connection.process_id,
        });
    }

    /// Abandons the connections to a primary that `newest` has replaced.
    pub(super) fn abandon_replaced(&self, newest: &Lineage) {
        for connection in self.admitted.lock().iter().filter_map(|old| old.connection.upgrade()) {
            if matches!(connection.lineage.get(), Some(Some(lineage)) if newest.replaces(lineage)) {
                connection.health.abandon();
            }
        }
    }

    fn process_ids(&self) -> Vec<String> {
        let admitted = self.admitted.lock();
        admitted.iter().filter(|old| !old.task.is_finished()).map(|old| old.process_id.to_string()).collect()
    }
}
