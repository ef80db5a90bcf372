//! Old public names, which remain for backward compatibility.

/// The old name of [`MoveObserver`](crate::MoveObserver). It has no deprecation warning, because Rust cannot deprecate
/// a re-export.
#[doc(hidden)]
pub use crate::mover::MoveObserver as Observer;
