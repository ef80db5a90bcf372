//! Building blocks that know nothing about locks.

pub(crate) mod cause;
pub(crate) mod clock;
pub(crate) mod duration;
pub(crate) mod expiring_map;
pub(crate) mod first_warning;
pub(crate) mod future;
pub(crate) mod log_throttle;
mod manual_links;
pub(crate) mod mutex;
pub(crate) mod paused_time;
pub(crate) mod precompiled;
pub(crate) mod query;
pub(crate) mod small_file;
pub(crate) mod unique_set;
pub(crate) mod url_trim;
