//! The key names, lock values and Lua scripts that all Redis backends share, and the parser for `INFO`.

pub(crate) mod include;
pub(crate) mod info;
pub(crate) mod names;
pub(crate) mod refusal;
pub(crate) mod scripts;
pub(crate) mod value;
