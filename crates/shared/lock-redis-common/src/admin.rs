//! Parses the list of holders, which has the same format in all Redis backends.

use std::time::{Duration, UNIX_EPOCH};

use lock_core::{
    Key,
    inspect::{Identity, LockHolder},
    movable::Epoch,
};

use crate::protocol::{names::Prefix, value};

/// How long a server stores the record of an eviction: 30 days.
pub const EVICTION_RETENTION: Duration = lock_core::backend::EVICTION_RETENTION;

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
        let mut fields = text.unwrap_or_default().split(' ');
        let server = fields.next().and_then(|server| server.parse().ok()).unwrap_or_default();
        let cursor = fields.next().unwrap_or("0").to_owned();
        Self { server, cursor, done: fields.map(str::to_owned).collect() }
    }

    /// Returns the position as a string, which the caller passes back to get the next page.
    #[must_use]
    pub fn to_text(&self) -> String {
        let Self { server, cursor, done } = self;
        format!("{server} {cursor} {}", done.join(" ")).trim_end().to_owned()
    }
}

/// Parses the holders in a response of `holders.lua`, and skips values that are not locks.
#[doc(hidden)]
#[must_use]
pub fn read_holders(response: &[String]) -> Vec<LockHolder> {
    parse_holders(response).map(|(holder, _)| holder).collect()
}

/// Returns each holder with the owner ID that identifies its process. For a shared lock, that is the described reader.
fn parse_holders(response: &[String]) -> impl Iterator<Item = (LockHolder, &str)> {
    response.get(2..).unwrap_or_default().chunks_exact(4).filter_map(parse_holder)
}

fn parse_holder(response: &[String]) -> Option<(LockHolder, &str)> {
    let [name, value, ttl, counts] = response else { return None };
    let (_, key) = name.split_once("}:")?;
    let (owner, token, _) = value::parse(value)?;
    let mut holder = LockHolder::new(Key::from_percent_encoded(key)?, token, owner);
    // A token is based on the time at which it was issued, in microseconds.
    holder.since = UNIX_EPOCH.checked_add(Duration::from_micros(Epoch::number_in(token)));
    holder.free_in = ttl.parse().ok().map(Duration::from_millis);
    let mut counts = counts.split(' ');
    holder.waiting = counts.next().and_then(|waiting| waiting.parse().ok());
    holder.readers = counts.next().and_then(|readers| readers.parse().ok());
    holder.is_evicted = holder.id == holder.placeholder_owner();
    let Some(reader) = counts.next() else { return Some((holder, owner)) };
    let (process, id) = reader.split_at_checked(12)?;
    holder.reader_id = Some(id.to_owned());
    holder.is_evicted |= process.bytes().all(|digit| digit == b'0');
    let joined: Option<u64> = counts.next().and_then(|joined| joined.parse().ok());
    holder.since = joined.and_then(|joined| UNIX_EPOCH.checked_add(Duration::from_micros(joined)));
    Some((holder, reader))
}

/// Returns the keys that describe the processes of the holders that [`read_holders`] finds in the same response.
#[doc(hidden)]
#[must_use]
pub fn client_info_keys_in(prefix: &Prefix, response: &[String]) -> Vec<String> {
    parse_holders(response)
        .map(|(_, owner)| prefix.client_info(owner.get(..12).unwrap_or_default()))
        .collect()
}

/// Returns the keys that describe the processes of these holders.
#[doc(hidden)]
#[must_use]
pub fn client_info_keys_of(prefix: &Prefix, holders: &[LockHolder]) -> Vec<String> {
    holders.iter().map(|holder| prefix.client_info(holder.id.get(..12).unwrap_or_default())).collect()
}

/// Adds the description of its process to each holder that has one.
#[doc(hidden)]
pub fn identify(holders: &mut [LockHolder], client_infos: Vec<Option<String>>) {
    for (holder, client_info) in holders.iter_mut().zip(client_infos) {
        holder.identity = client_info.as_deref().and_then(Identity::parse);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_is_parsed_from_the_lock_value() {
        let owner = "0123456789abcdef0123456789abcdef";
        let response = |value: &str| ["0", "ab", "lock:{df}:a%2Fb", value, "-1", "2"].map(str::to_owned);
        for (value, token) in
            [("1766239200123456", 1_766_239_200_123_456), ("7@1+", (1 << 53) + 7), ("7+", 7)]
        {
            let [holder] = read_holders(&response(&format!("{owner}:{value}"))).try_into().unwrap();
            assert_eq!((holder.key.as_str(), holder.fencing_token.get()), ("a/b", token));
            assert_eq!((holder.free_in, holder.waiting), (None, Some(2)));
        }
        for other in ["", "x", &format!("{owner}~"), &format!("{owner}:")] {
            assert_eq!(read_holders(&response(other)), [], "{other:?}");
        }
    }

    #[test]
    fn scan_position_round_trips() {
        for text in ["0 0", "3 17@ab", "255 0 ab cd"] {
            assert_eq!(Walk::read(Some(text)).to_text(), text);
        }
        assert_eq!(Walk::read(None).to_text(), "0 0");
    }
}
