//! Deprecated names, which keep existing applications compiling.

/// The old name of [`LocalBackend`](crate::LocalBackend).
#[doc(hidden)]
#[deprecated(note = "use `LocalBackend`")]
pub type Local = crate::LocalBackend;
