//! When a request is sent, and for how long: admission, batching, timeouts and retries.

pub(crate) mod admission;
pub(crate) mod backoff;
pub(crate) mod batch;
pub(crate) mod cleanups;
pub(crate) mod pacer;
pub(crate) mod progress;
pub(crate) mod reconnect_backoff;
pub(crate) mod retry;
pub(crate) mod spawn;
pub(crate) mod step_timeout;
pub(crate) mod timeout;
