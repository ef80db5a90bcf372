//! Fencing tokens.

use std::fmt;

/// A number that increases each time a key is locked. Send it to the resource that the lock protects.
///
/// The tokens of a key are unique. If acquisition A returned before acquisition B started, then `token(A) < token(B)`,
/// within the limits of the backend's [`TokenOrder`](crate::inspect::TokenOrder). The resource should store the largest
/// token that it has seen and reject smaller ones, **on reads too**, because a store that only checks writes can still
/// lose updates. Gaps between tokens have no meaning. A token fits in a signed 64-bit column.
///
/// The idea is Chubby's *sequencer* (Burrows, "The Chubby lock service", OSDI 2006, §2.4).
///
/// # Examples
///
/// ```
/// use lock_core::FencingToken;
///
/// let (old, new) = (FencingToken::new(33), FencingToken::new(34));
/// assert!(old < new);
/// assert_eq!(new.get(), 34);
/// ```
///
/// A process can be paused between checking its lock and writing, so only the resource can reject a write that comes
/// too late:
///
/// ```
/// use lock_core::{FencingToken, LockGuard};
///
/// trait Store {
///     async fn write(&self, entry: &str);
///     /// Rejects a token that is smaller than one it has already seen.
///     async fn write_fenced(&self, entry: &str, token: FencingToken);
/// }
///
/// async fn pay(guard: &LockGuard, store: &impl Store) {
///     if guard.is_held() {
///         // The process may be paused here for an hour, while another client holds the lock.
///         store.write("paid").await; // wrong: the store cannot know
///     }
///     store.write_fenced("paid", guard.fencing_token()).await; // right
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct FencingToken(u64);

impl FencingToken {
    /// Wraps the number that a backend issued.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.0
    }
}

/// Converts the token for a `bigint` column. The tokens of every backend fit.
impl From<FencingToken> for i64 {
    fn from(token: FencingToken) -> Self {
        token.0.cast_signed()
    }
}
