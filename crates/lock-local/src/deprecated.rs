//! What earlier versions called otherwise, for programs that were written against them.

/// The old name of [`LocalBackend`](crate::LocalBackend).
#[doc(hidden)]
#[deprecated(note = "use `LocalBackend`")]
pub type Local = crate::LocalBackend;
