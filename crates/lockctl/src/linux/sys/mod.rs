//! Wrappers around the interfaces of the operating system.

pub(crate) mod clock;
pub(crate) mod process_tree;
pub(crate) mod procfs;
pub(crate) mod signals;
