//! How long to wait for each server, and when to retry.

use std::time::Duration;

use lock_core::{ErrorKind, Result};

use crate::client::Response;

/// The minimum time to wait for servers that are slower than the majority, unless the request timeout is very short.
const MIN_GRACE_PERIOD: Duration = Duration::from_millis(10);

/// Returns the timeout for one server. It is slightly shorter than the caller's, so that the votes are still counted
/// and the error can name the server.
#[must_use]
pub fn server_timeout(request_timeout: Duration) -> Duration {
    request_timeout - request_timeout / 8
}

/// Returns how long to wait for the remaining servers after a majority has responded within `elapsed`.
#[must_use]
pub fn grace_period(elapsed: Duration, request_timeout: Duration) -> Duration {
    (8 * elapsed + MIN_GRACE_PERIOD).min(request_timeout / 4)
}

/// Returns the `first` result of a release, or runs `retry` if the server was unavailable.
///
/// No cleanup follows a release that a majority has confirmed, so a single failed reconnect would otherwise leave the
/// vote on this server until it expires.
///
/// # Errors
///
/// The error of the last attempt.
///
/// # Cancel safety
///
/// The same as `retry`.
pub async fn retry_release<F: Future<Output = Result<Response<u8>>>>(
    first: Result<Response<u8>>,
    retry: impl FnOnce() -> F,
) -> Result<Response<u8>> {
    match first {
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            Ok(Response { repeated: true, ..Box::pin(retry()).await? })
        }
        response => response,
    }
}
