//! Who holds locks, as servers tell it; the same for all locks on Redis.

use std::{
    str::Split,
    time::{Duration, UNIX_EPOCH},
};

use lock_core::{Identity, Key, LockHolder, movable::Epoch};

use crate::protocol::{names::Prefix, value};

/// How long a server stores the record of an eviction: 30 days.
pub const EVICTION_RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The position in a scan of all locks on several servers.
#[derive(Debug, Default)]
pub struct Walk {
    /// The index of the server that is being scanned.
    pub server: usize,
    /// The cursor of that server, `0` at first.
    pub cursor: String,
    /// The run IDs of the servers that were scanned completely.
    pub done: Vec<String>,
}

impl Walk {
    /// Parses the result of [`to_text`](Self::to_text). Any other input restarts the scan.
    #[must_use]
    pub fn read(text: Option<&str>) -> Self {
        let mut words = text.unwrap_or_default().split(' ');
        let server = words.next().and_then(|server| server.parse().ok()).unwrap_or_default();
        let cursor = words.next().unwrap_or("0").to_owned();
        Self { server, cursor, done: words.map(str::to_owned).collect() }
    }

    /// Returns the position as a string, which the caller passes back to get the next page.
    #[must_use]
    pub fn to_text(&self) -> String {
        let Self { server, cursor, done } = self;
        format!("{server} {cursor} {}", done.join(" ")).trim_end().to_owned()
    }
}

/// Parses the holders in a response of `holders.lua`, and skips values that are not locks.
#[must_use]
pub fn read_holders(told: &[String]) -> Vec<LockHolder> {
    listed(told).map(|(holder, _)| holder).collect()
}

/// Returns each holder with the owner ID that identifies its process. For a shared lock, that is one of the readers.
fn listed(told: &[String]) -> impl Iterator<Item = (LockHolder, &str)> {
    told.get(2..).unwrap_or_default().chunks_exact(4).filter_map(read_holder)
}

fn read_holder(told: &[String]) -> Option<(LockHolder, &str)> {
    let [name, value, left, counts] = told else { return None };
    let (_, key) = name.split_once("}:")?;
    let (owner, token, _) = value::read(value)?;
    let mut holder = LockHolder::new(Key::from_percent_encoded(key)?, token, owner);
    // A token begins as the time at which it was given, in microseconds.
    holder.since = UNIX_EPOCH.checked_add(Duration::from_micros(Epoch::number_in(token)));
    holder.free_in = left.parse().ok().map(Duration::from_millis);
    let mut counts: Split<'_, char> = counts.split(' ');
    holder.waiting = counts.next().and_then(|waiting| waiting.parse().ok());
    holder.readers = counts.next().and_then(|readers| readers.parse().ok());
    holder.is_evicted = holder.id == holder.placeholder_owner();
    Some((holder, counts.next().unwrap_or(owner)))
}

/// Returns the keys that describe the processes of the holders that [`read_holders`] finds in the same response.
#[must_use]
pub fn client_info_keys_in(prefix: &Prefix, told: &[String]) -> Vec<String> {
    listed(told).map(|(_, owner)| prefix.client_info(owner.get(..12).unwrap_or_default())).collect()
}

/// Returns the keys that describe the processes of these holders.
#[must_use]
pub fn client_info_keys_of(prefix: &Prefix, holders: &[LockHolder]) -> Vec<String> {
    holders.iter().map(|holder| prefix.client_info(holder.id.get(..12).unwrap_or_default())).collect()
}

/// Adds the description of its process to each holder that has one.
pub fn identify(holders: &mut [LockHolder], cards: Vec<Option<String>>) {
    for (holder, card) in holders.iter_mut().zip(cards) {
        holder.identity = card.as_deref().and_then(Identity::parse);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_is_read_from_its_lock() {
        let owner = "0123456789abcdef0123456789abcdef";
        let told = |value: &str| ["0", "ab", "lock:{df}:a%2Fb", value, "-1", "2"].map(str::to_owned);
        for (value, token) in
            [("1766239200123456", 1_766_239_200_123_456), ("7@1+", (1 << 53) + 7), ("7+", 7)]
        {
            let [holder] = read_holders(&told(&format!("{owner}:{value}"))).try_into().unwrap();
            assert_eq!((holder.key.as_str(), holder.fencing_token.get()), ("a/b", token));
            assert_eq!((holder.free_in, holder.waiting), (None, Some(2)));
        }
        for other in ["", "x", &format!("{owner}~"), &format!("{owner}:")] {
            assert_eq!(read_holders(&told(other)), [], "{other:?}");
        }
    }

    #[test]
    fn a_walk_goes_on_where_it_ended() {
        for text in ["0 0", "3 17@ab", "255 0 ab cd"] {
            assert_eq!(Walk::read(Some(text)).to_text(), text);
        }
        assert_eq!(Walk::read(None).to_text(), "0 0");
    }
}
