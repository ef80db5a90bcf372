//! Shard slots, and the markers that show on which cluster each is open.

pub(crate) mod epochs;
pub(crate) mod marker;
pub(crate) mod slot;
