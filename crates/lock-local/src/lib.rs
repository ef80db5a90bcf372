#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod blocking;
mod deprecated;
mod locker;
mod store;
mod sync;
#[cfg(feature = "testing")]
pub mod testing;

#[expect(deprecated, reason = "they are there for programs that use them")]
pub use crate::deprecated::Local;
pub use lock_core::{self, prelude::*};
pub use locker::LocalLocker;
pub use store::LocalBackend;
