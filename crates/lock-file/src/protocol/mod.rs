//! The names and contents of lock files.

pub(crate) mod names;
pub(crate) mod process;
pub(crate) mod record;
