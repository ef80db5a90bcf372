//! What operators can see about the holder of a lock.

pub(crate) mod client_info;
pub(crate) mod identity;
pub(crate) mod listing;
