//! Deprecated names, kept so that existing applications still compile.

#[expect(deprecated, reason = "re-exported for backward compatibility")]
pub use lock_core::LeaseOptions;

/// The former name of [`RedlockStore`](crate::RedlockStore).
#[doc(hidden)]
#[deprecated(note = "use `RedlockStore`")]
pub type Redlock = crate::RedlockStore;
