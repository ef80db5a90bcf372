//! Connects to a majority of the servers, and checks that they are independent.

use std::{collections::HashSet, pin::pin, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::{ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{self, Instant};

use crate::{
    client::voting::{no_quorum::no_quorum, votes::majority},
    error::invalid_input,
};

/// Checks that no two of the `servers` have the same address.
///
/// # Errors
///
/// [`ErrorKind::InvalidInput`]: a server is listed twice.
pub fn check_distinct<'a>(mut servers: impl Iterator<Item = &'a str>) -> Result<()> {
    let mut seen = HashSet::new();
    match servers.find(|server| !seen.insert(*server)) {
        Some(server) => {
            Err(invalid_input(&format!("{server} is listed twice; Redlock requires independent servers")))
        }
        None => Ok(()),
    }
}

/// The known run IDs of the servers. Redis generates a random run ID each time it starts.
#[derive(Debug, Default)]
pub struct RunIds(Mutex<Vec<Option<String>>>);

impl RunIds {
    /// Returns the run ID of the server at `index`, which is empty before the first connection.
    #[must_use]
    pub fn of(&self, index: usize) -> String {
        self.0.lock().get(index).cloned().flatten().unwrap_or_default()
    }

    /// Records the run ID of the server at `index`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`]: another server has the same ID, so one server is listed under two names.
    pub fn register(&self, index: usize, run: &str) -> Result<()> {
        let mut runs = self.0.lock();
        if runs.iter().enumerate().any(|(other, known)| other != index && known.as_deref() == Some(run)) {
            let message = "two of the URLs lead to the same server; Redlock requires independent servers";
            return Err(invalid_input(message));
        }
        if runs.len() <= index {
            runs.resize(index + 1, None);
        }
        runs[index] = Some(run.to_owned());
        Ok(())
    }
}

/// Runs one attempt to connect for each server, until shortly after a majority has succeeded.
///
/// # Errors
///
/// The first error that needs an operator, even if only one server reports it. Otherwise [`no_quorum`].
///
/// # Cancel safety
///
/// The same as the attempts.
pub async fn connect_majority(
    mut attempts: FuturesUnordered<impl Future<Output = Result<()>>>,
    request_timeout: Duration,
) -> Result<()> {
    let total = attempts.len();
    let started = Instant::now();
    let mut timeout = pin!(time::sleep(request_timeout));
    let mut connected = 0;
    let mut failures = Vec::new();
    loop {
        let attempt = tokio::select! {
            biased;
            attempt = attempts.next() => attempt,
            // Slow servers finish connecting in the background.
            () = &mut timeout, if connected >= majority(total) => None,
        };
        match attempt {
            Some(Ok(())) => {
                connected += 1;
                if connected == majority(total) {
                    // Wait briefly for the other servers. They should be about as fast unless they are down, and may
                    // report an error that an operator has to fix.
                    let grace_period = (8 * started.elapsed()).max(request_timeout / 16);
                    timeout.as_mut().reset((started + request_timeout).min(Instant::now() + grace_period));
                }
            }
            // A rejected password needs an operator too, even if another server has already accepted it.
            Some(Err(error)) if total == 1 || !error.is_transient() || error.kind() == ErrorKind::Auth => {
                return Err(error.without_effect());
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "a server is unreachable and is skipped until it responds");
                failures.push(error);
            }
            None if connected >= majority(total) => return Ok(()),
            None => return Err(no_quorum(total, 0, failures).without_effect()),
        }
    }
}
