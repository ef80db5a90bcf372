//! The format of what is stored and sent.

pub(crate) mod names;
pub(crate) mod queue_entry;
pub(crate) mod statements;
