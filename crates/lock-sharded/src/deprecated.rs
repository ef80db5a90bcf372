//! What earlier versions called otherwise, for programs that were written against them.

/// The old name of [`MoveObserver`](crate::MoveObserver). It has no deprecation warning, because Rust cannot deprecate
/// a re-export.
pub use crate::mover::MoveObserver as Observer;
