//! The errors for unexpected script results. The client library's errors are classified in `error.rs` of
//! `lock-redis-common`.

use lock_core::{Error, ErrorKind};
use lock_redis_common::Names;

/// Creates the error for a Redis key that contains something other than a lock.
pub(crate) fn foreign_data(server: &str, names: &Names) -> Error {
    let message = format!(
        "another application stores its own data under this lock's Redis key, {}; choose a different \
         prefix",
        names.lock()
    );
    Error::new(ErrorKind::UnsafeConfig, message).with_server(server).without_effect()
}

/// Creates the error for a response that none of the scripts should return.
pub(crate) fn unexpected_response(
    server: &str,
    error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> Error {
    let message = "the server returned an unexpected response; check whether another application uses \
                   the same prefix";
    Error::new(ErrorKind::Unexpected, message).with_server(server).with_source(error)
}

/// Creates the error for a fence counter that has reached its limit.
pub(crate) fn tokens_exhausted(server: &str, fence: &str) -> Error {
    let message = format!(
        "cannot issue a fencing token: the counter {fence} has reached 2^53, or the server's clock is \
         past the year 2255"
    );
    Error::new(ErrorKind::UnsafeConfig, message).with_server(server).without_effect()
}

/// Lets a small semaphore work without the queue if the server rejects its script.
pub(crate) fn unsupported_if_rejected(error: Error) -> Error {
    if error.is_transient() || !matches!(error.kind(), ErrorKind::Auth | ErrorKind::Unexpected) {
        return error;
    }
    let message = "the server rejected the queue that a semaphore with more than 64 permits needs; grant the \
                   permissions that lock-setnx's README lists, and allow scripts to use undeclared keys";
    Error::new(ErrorKind::Unsupported, message).with_source(error).without_effect()
}
