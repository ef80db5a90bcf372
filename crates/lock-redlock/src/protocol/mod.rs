//! The format of what is stored and sent.

pub(crate) mod batch;
pub(crate) mod format_v0;
pub(crate) mod names;
pub(crate) mod scripts;
pub(crate) mod value;
