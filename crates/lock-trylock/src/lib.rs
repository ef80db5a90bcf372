#![doc = lock_core::__manual_links!()]
#![doc = include_str!("../README.md")]

mod deprecated;
mod locker;
mod store;

pub use lock_core::{self, prelude::*};

#[expect(deprecated, reason = "re-exported for backward compatibility")]
pub use crate::deprecated::Try;
pub use crate::{locker::TryLocker, store::TryBackend};
