//! The format of what is stored and sent.

pub(crate) mod batch;
pub(crate) mod release;
pub(crate) mod scripts;
