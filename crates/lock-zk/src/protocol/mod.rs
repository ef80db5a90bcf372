//! The format of what is stored and sent.

pub(crate) mod copy_names;
pub(crate) mod names;
pub(crate) mod permit_names;
pub(crate) mod slot;
