//! Building blocks that know nothing about any particular backend.

pub(crate) mod admission;
pub(crate) mod backoff;
pub(crate) mod cause;
pub(crate) mod clock;
pub(crate) mod expiring_map;
pub(crate) mod hold_time;
pub(crate) mod log_throttle;
pub(crate) mod mutex;
pub(crate) mod pacer;
pub(crate) mod paused_time;
pub(crate) mod per_runtime;
pub(crate) mod pickup;
pub(crate) mod precompiled;
pub(crate) mod priority;
pub(crate) mod reconnect_backoff;
pub(crate) mod retry;
pub(crate) mod runtime;
pub(crate) mod single_flight;
pub(crate) mod timeout;
pub(crate) mod url_trim;
pub(crate) mod wait_list;
