//! The names and contents of lock records.

pub(crate) mod names;
pub(crate) mod record;
