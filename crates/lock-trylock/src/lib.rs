#![doc = include_str!("../README.md")]

mod deprecated;
mod locker;
mod store;

#[expect(deprecated, reason = "they are there for programs that use them")]
pub use crate::deprecated::Try;
pub use lock_core::{
    self, AnyLocker, Backoff, BlockingGuard, BlockingLocker, Capabilities, Error, ErrorKind, Evict, Eviction,
    FencingToken, Identity, Key, LockGuard, LockHolder, Locker, MultiGuard, Permit, Permits, Result,
    Retrying, Term,
};
pub use locker::TryLocker;
pub use store::TryBackend;
