//! Deprecated names, which keep applications that were written for earlier versions compiling.

#[expect(deprecated, reason = "re-exported for backward compatibility")]
pub use lock_core::LeaseOptions;

/// The earlier name of [`SetnxStore`](crate::SetnxStore).
#[doc(hidden)]
#[deprecated(note = "use `SetnxStore`")]
pub type Setnx = crate::SetnxStore;
