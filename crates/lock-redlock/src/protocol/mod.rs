//! The Redis key names, lock values and Lua scripts that Redlock uses.

pub(crate) mod args;
pub(crate) mod batch;
pub(crate) mod format_v0;
pub(crate) mod names;
pub(crate) mod scripts;
pub(crate) mod value;
