//! Parses the parts of a script's response.

use std::time::Duration;

use lock_core::{Result, movable::Marker};
use lock_redis_common::redis;

/// The outcome of `acquire.lua` if the key is busy, and the claim is not in its queue.
pub(crate) const BUSY: u8 = 0;

/// The outcome of `acquire.lua` if the key is busy, and the claim is in its queue.
pub(crate) const QUEUED: u8 = 3;

/// The outcome of `acquire.lua` if the slot of the key is not open as the claim expects.
pub(crate) const NOT_OPEN: u8 = 4;

/// The outcome of `acquire.lua` if another application uses the lock's Redis key.
pub(crate) const FOREIGN: u8 = 5;

pub(crate) fn is_text(value: &redis::Value, text: &str) -> bool {
    matches!(value, redis::Value::BulkString(bytes) if bytes == text.as_bytes())
}

/// Parses the slot marker in a script's response. An empty string means that there is no marker.
pub(crate) fn parse_marker(found: &str) -> Result<Option<Marker>> {
    Some(found).filter(|found| !found.is_empty()).map(str::parse).transpose()
}

/// Converts the result of `PTTL`. Returns `None` if the key's TTL has been removed.
pub(crate) fn parse_ttl(millis: i64) -> Option<Duration> {
    u64::try_from(millis).ok().map(Duration::from_millis)
}
