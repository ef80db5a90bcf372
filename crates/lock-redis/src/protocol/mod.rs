//! The format of what is stored and sent.

pub(crate) mod info;
pub(crate) mod names;
pub(crate) mod scripts;
pub(crate) mod value;
