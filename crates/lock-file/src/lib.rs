#![doc = include_str!("../README.md")]

#[cfg(not(unix))]
compile_error!(
    "lock-file only supports Unix, because it uses `flock`. On other systems, use a server backend such as \
     lock-setnx"
);

mod admin;
mod error;
mod locker;
mod protocol;
mod store;
mod sys;

pub use lock_core::{self, prelude::*};
pub use locker::FileLocker;
pub use store::FileBackend;
// For lockctl alone: they may change with any version.
pub use protocol::record::Holder;
#[doc(hidden)]
pub use sys::delegation::{Handle, Principal};
