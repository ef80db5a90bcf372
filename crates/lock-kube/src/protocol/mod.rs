//! The format of what is stored and sent.

pub(crate) mod lease;
pub(crate) mod response;
