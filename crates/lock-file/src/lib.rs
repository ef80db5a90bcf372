#![doc = lock_core::__manual_links!()]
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

// These are only for lockctl, and may change in any version.
#[doc(hidden)]
pub use crate::sys::delegation::{Handle, Principal};
pub use crate::{locker::FileLocker, store::FileBackend};
