#![doc = include_str!("../README.md")]

mod deprecated;
mod locker;
mod store;

#[expect(deprecated, reason = "they are there for programs that use them")]
pub use crate::deprecated::Try;
pub use lock_core::{self, prelude::*};
pub use locker::TryLocker;
pub use store::TryBackend;
