//! The names of earlier versions, for programs that were written against those versions.

#[expect(deprecated, reason = "it is there for programs that use it")]
pub use lock_core::LeaseOptions;

/// The earlier name of [`SetnxStore`](crate::SetnxStore).
#[doc(hidden)]
#[deprecated(note = "use `SetnxStore`")]
pub type Setnx = crate::SetnxStore;
