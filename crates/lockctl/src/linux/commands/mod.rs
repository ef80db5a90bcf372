//! The subcommands.

pub(crate) mod break_lock;
pub(crate) mod ls;
pub(crate) mod once;
pub(crate) mod run;
pub(crate) mod runs;
#[cfg(feature = "redlock")]
pub(crate) mod servers;
pub(crate) mod show;
