//! The format of what is stored and sent.

pub(crate) mod names;
pub(crate) mod process;
pub(crate) mod record;
