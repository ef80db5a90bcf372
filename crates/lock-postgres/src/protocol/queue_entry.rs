//! The entries in the queue of a key, whose format `setup.sql` describes.

use std::time::Duration;

/// Returns the part of an entry that describes the locker. `direct_ttl` is the TTL with which a release may grant it a
/// key.
pub(crate) fn address(
    inbox: u64,
    is_reader: bool,
    listens: bool,
    is_slow: bool,
    direct_ttl: Option<Duration>,
) -> String {
    let kind = if is_reader { 'r' } else { 'w' };
    let kind = if listens { kind } else { kind.to_ascii_uppercase() };
    let ttl: Duration = direct_ttl.filter(|_| listens && !is_reader).unwrap_or_default();
    // No version of `lock_release` grants a TTL of 1 ms, because a third of it rounds down to zero.
    format!("{inbox:016x}{kind}{:07x}", if is_slow { 1 } else { ttl.as_millis() })
}
