//! Earlier names, for programs that were written against earlier versions.

#[expect(deprecated, reason = "it is there for programs that use it")]
pub use lock_core::LeaseOptions;

/// The earlier name of [`RedlockStore`](crate::RedlockStore).
#[doc(hidden)]
#[deprecated(note = "use `RedlockStore`")]
pub type Redlock = crate::RedlockStore;
