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
pub use lock_core::{
    self, AnyLocker, Backoff, BlockingGuard, BlockingLocker, Capabilities, Error, ErrorKind, Evict, Eviction,
    FencingToken, Identity, Key, LockGuard, LockHolder, Locker, MultiGuard, Once, Permit, Permits, Result,
    Run, RunGuard, RunHistory, RunRecord, Term,
};
pub use locker::LocalLocker;
pub use store::LocalBackend;
