//! What earlier versions called otherwise, for programs that were written against them.

/// The old name of [`TryBackend`](crate::TryBackend).
#[doc(hidden)]
#[deprecated(note = "use `TryBackend`")]
pub type Try = crate::TryBackend;
