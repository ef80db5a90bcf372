//! Deletes the rows of keys that are no longer used, in the short steps of `sweep.sql`.
//!
//! A locker runs one step when it connects, so that even a process that exits immediately deletes more rows than it
//! adds. It starts again every minute while it acquires locks, and continues without a pause until it has passed over
//! the table.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::backend::with_timeout;
use parking_lot::Mutex;

use crate::{client::Server, protocol::statements::Statement};

const INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Sweeper {
    step: Statement,
    last_start: Mutex<Instant>,
}

impl Sweeper {
    pub(crate) fn new(step: &Statement) -> Self {
        Self { step: step.clone(), last_start: Mutex::new(Instant::now()) }
    }

    /// Runs the first step, and any further steps in the background.
    pub(crate) async fn start(&self, server: &Arc<Server>) {
        if run_step(server, &self.step).await {
            self.spawn(server);
        }
    }

    pub(crate) fn start_if_due(&self, server: &Arc<Server>) {
        let mut last_start = self.last_start.lock();
        if last_start.elapsed() >= INTERVAL {
            *last_start = Instant::now();
            self.spawn(server);
        }
    }

    fn spawn(&self, server: &Arc<Server>) {
        // The task must not keep the connections of a dropped locker open.
        let weak = Arc::downgrade(server);
        let step = self.step.clone();
        server.connections.runtimes.background().spawn(async move {
            while let Some(server) = weak.upgrade()
                && run_step(&server, &step).await
            {}
        });
    }
}

/// Returns whether this client should run another step.
async fn run_step(server: &Server, step: &Statement) -> bool {
    match with_timeout(server.request_timeout(), server.query(step, [])).await {
        Ok(response) => response.rows.first().is_some_and(|row| row.get(0)),
        Err(error) if error.is_transient() => {
            tracing::debug!(%error, "cannot delete unused rows of the lock table; retrying later");
            false
        }
        Err(error) => {
            tracing::warn!(%error, "cannot delete unused rows of the lock table, so it will keep growing");
            false
        }
    }
}
