//! Retries while the server is at its connection limit. The time counts toward the wait for the lock.

use std::{
    error::Error as StdError,
    iter,
    time::{Duration, Instant},
};

use lock_any::{Error, Result};
use tokio::time;

use crate::linux::ipc::{FromKeeper, KeeperRequest, Schedule, send_to_guard};

/// How Redis and PgBouncer reject a client because they have too many. Neither translates its messages.
const REJECTIONS: [&str; 2] = ["max number of clients", "no more connections allowed"];

/// Calls `attempt` until it has an outcome other than a full server, or the request's time limit is reached. Each call
/// gets the time that it may wait for the lock.
pub(crate) async fn retry_while_full<T>(
    request: &KeeperRequest,
    mut attempt: impl AsyncFnMut(Option<Duration>) -> Result<T>,
) -> Result<T> {
    // After a period, the next start of a scheduled job takes over.
    let period: Option<Duration> = match &request.run {
        Some(Schedule::Every { period, .. }) => Some(*period),
        _ => None,
    };
    let limit: Option<Duration> = request.wait.into_iter().chain(period).min();
    let start = Instant::now();
    let mut wait: Option<Duration> = request.wait;
    let mut is_first = true;
    loop {
        let error = match attempt(wait).await {
            Err(error) if is_full(&error) => error,
            outcome => return outcome,
        };
        let remaining = limit.map_or(Duration::MAX, |limit| limit.saturating_sub(start.elapsed()));
        if remaining.is_zero() {
            return Err(error);
        }
        if std::mem::take(&mut is_first) {
            send_to_guard(&FromKeeper::Warning(
                "warning: the server has reached its connection limit; retrying".to_owned(),
            ));
        }
        // The jitter keeps replicas that started together from retrying together.
        time::sleep(Duration::from_millis(rand::random_range(250..1000)).min(remaining)).await;
        wait = request.wait.map(|wait| wait.saturating_sub(start.elapsed()));
    }
}

fn is_full(error: &Error) -> bool {
    let causes = iter::successors(Some(error as &(dyn StdError + 'static)), |cause| (*cause).source());
    causes.into_iter().any(|cause| {
        #[cfg(feature = "postgres")]
        {
            use lock_postgres::tokio_postgres::error::{DbError, SqlState};
            if cause
                .downcast_ref::<DbError>()
                .is_some_and(|error| *error.code() == SqlState::TOO_MANY_CONNECTIONS)
            {
                return true;
            }
        }
        let text = cause.to_string();
        REJECTIONS.iter().any(|rejection| text.contains(rejection))
    })
}
