//! Deprecated names, which keep existing applications compiling.

/// The old name of [`TryBackend`](crate::TryBackend).
#[doc(hidden)]
#[deprecated(note = "use `TryBackend`")]
pub type Try = crate::TryBackend;
