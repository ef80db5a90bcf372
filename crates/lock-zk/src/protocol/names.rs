//! The names of nodes, and their order in a queue.

use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::{self, Claim, FORMAT, OwnerId, check_prefix},
    movable::Slot,
};

use crate::protocol::{
    foreign::{self, Protocol},
    sequence::{MAX_SEQUENCE, SEQUENCE_LEN},
};

/// The validated path under which all locks are stored.
#[derive(Clone, Debug)]
pub(crate) struct Prefix {
    path: String,
    /// Whether queues are grouped by shard slot, so that a migration can list them.
    by_slot: bool,
    /// If set, a key is the path of another library's lock, and nothing is stored under the prefix.
    pub(crate) foreign: Option<Protocol>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryName {
    name: String,
    /// `None` for a migrated lock, which is ahead of all sequential nodes.
    sequence: Option<i32>,
}

/// The number of hex digits in an owner ID, which starts the name of every entry.
pub(crate) const ID_LEN: usize = 32;

/// Follows the owner ID in the name of a migrated lock.
pub(crate) const MIGRATED_MARK: char = '=';

/// What precedes the sequence number in the name of a reader's node. The `+` also parses as the sign of the number.
const SHARED: &str = "-+";

/// What precedes the sequence number in the name of a writer's node, if the writer doesn't wait. The `0` also
/// parses as a leading zero.
const TRY: &str = "-0";

/// What replaces the start of the owner ID in the name of an evicted holder's placeholder.
const PLACEHOLDER_PREFIX: &str = "000000000000";

impl Prefix {
    pub(crate) fn new(prefix: &str) -> Result<Self> {
        check_prefix(prefix, &[])?;
        let reject = |reason: String| Err(Error::new(ErrorKind::InvalidInput, reason).without_effect());
        let parts: Vec<&str> = prefix.split('/').collect();
        if parts.iter().any(|part| matches!(*part, "" | "." | "..")) {
            return reject(
                "the prefix must be a path without a leading or trailing slash, and without empty, `.` or \
                 `..` segments"
                    .to_owned(),
            );
        }
        if parts[0] == "zookeeper" {
            return reject("the prefix must not be under /zookeeper, which is reserved".to_owned());
        }
        Ok(Self { path: format!("/{prefix}"), by_slot: false, foreign: None })
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Returns the path of the queue for `key`: `/<prefix>/<key>`, or `/<prefix>/.slots/<slot>/<key>` if queues are
    /// grouped by slot. Slashes in the key are encoded.
    pub(crate) fn queue(&self, key: &Key) -> String {
        if self.foreign.is_some() {
            return format!("/{}", key.as_str().strip_prefix('/').unwrap_or(key.as_str()));
        }
        let encoded = key.percent_encoded(is_plain);
        if self.by_slot {
            return format!("{}/{encoded}", self.slot(Slot::of(key)));
        }
        format!("{}/{encoded}", self.path)
    }

    /// Returns the length in bytes of a writer's path in the queue of `key`. A reader's path is one byte longer, and a
    /// migrated lock's may be somewhat longer.
    pub(crate) fn entry_path_len(&self, key: &Key) -> usize {
        if let Some(protocol) = self.foreign {
            return self.queue(key).len() + 1 + ID_LEN + protocol.mark().len() + SEQUENCE_LEN;
        }
        let encoded = key
            .as_str()
            .bytes()
            .map(|byte| if is_plain(byte) && byte != b'%' { 1 } else { 3 })
            .sum::<usize>();
        let slot = if self.by_slot { "/.slots/00".len() } else { 0 };
        self.path.len() + slot + 1 + encoded + 1 + ID_LEN + "-0000000000".len()
    }
}

/// Returns `key` as it appears in the name of a node.
pub(crate) fn encoded(key: &Key) -> String {
    key.percent_encoded(is_plain)
}

/// Returns whether a byte of a key appears unencoded in the name of a node.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'/' | b'.')
}

/// Paths for metadata. Their names start with a dot, which an encoded key never does.
impl Prefix {
    pub(crate) fn by_slot(self) -> Self {
        Self { by_slot: true, ..self }
    }

    /// Returns whether queues are grouped by shard slot.
    pub(crate) fn is_by_slot(&self) -> bool {
        self.by_slot
    }

    pub(crate) fn slot(&self, slot: Slot) -> String {
        format!("{}/{:02x}", self.slots(), slot.index())
    }

    pub(crate) fn slots(&self) -> String {
        format!("{}/.slots", self.path)
    }

    /// Returns the node under which each slot has one node, whose name is the marker.
    pub(crate) fn markers(&self) -> String {
        format!("{}/.markers", self.path)
    }

    /// Returns the node that stores the run history of `key`.
    ///
    /// It is a direct child of the prefix. A separate parent node would get the ACL of the first user, and exclude
    /// others who are allowed to use the prefix.
    pub(crate) fn record(&self, key: &Key) -> String {
        format!("{}/.run:{}", self.path, key.percent_encoded(is_plain))
    }

    /// Returns the node that stores the last eviction record of `key`.
    pub(crate) fn eviction(&self, key: &Key) -> String {
        format!("{}/{EVICTION_PREFIX}{}", self.path, key.percent_encoded(is_plain))
    }
}

/// Starts the name of every eviction record.
pub(crate) const EVICTION_PREFIX: &str = ".evicted:";

/// Returns the data for the prefix node: the format version of everything under it. The data can also be empty.
pub(crate) fn format() -> String {
    format!("{FORMAT_PREFIX}{FORMAT}")
}

/// Fails if the data of the prefix node shows that the locks are stored in a newer format.
pub(crate) fn check_format(data: &[u8]) -> Result<()> {
    let data = String::from_utf8_lossy(data);
    // A node that an operator created may contain anything.
    data.strip_prefix(FORMAT_PREFIX).map_or(Ok(()), backend::check_format)
}

const FORMAT_PREFIX: &str = "format ";

/// Returns the path of the node of `claim` under `queue`, without the sequence number that the server appends.
pub(crate) fn stem(queue: &str, claim: &Claim, foreign: Option<Protocol>) -> String {
    if let Some(protocol) = foreign {
        return format!("{queue}/{}{}", claim.owner(), protocol.mark());
    }
    // Only readers need to recognize a `try_lock`, and a sharded lock space has none.
    let writer = if claim.waits() || claim.slot().is_some() { "-" } else { TRY };
    format!("{queue}/{}{}", claim.owner(), if claim.is_shared() { SHARED } else { writer })
}

/// Returns the name of the node that replaces `node` after an eviction.
pub(crate) fn placeholder(node: &str) -> String {
    format!("{PLACEHOLDER_PREFIX}{}", node.get(PLACEHOLDER_PREFIX.len()..).unwrap_or_default())
}

/// Returns whether a request of `owner` created this node. Copies don't count, because the mover creates them.
pub(crate) fn is_created_by(node: &str, owner: OwnerId) -> bool {
    !is_copy(node) && node.starts_with(&owner.to_string())
}

/// Returns whether the queue may have been created together with this node. A dummy node can have the first number.
pub(crate) fn may_start_queue(node: &str) -> bool {
    matches!(EntryName::parse(node), Ok(Some(EntryName { sequence: Some(0 | 1), .. })))
}

/// Returns whether an entry is the copy of a lock from another cluster. A copy is persistent, so it exists until it is
/// deleted.
pub(crate) fn is_copy(node: &str) -> bool {
    node.get(ID_LEN..).is_some_and(|rest| rest.starts_with("=copy:"))
}

impl EntryName {
    /// Parses the name of a node. Returns `None` if it is not an entry, or if its sequence number has overflowed.
    ///
    /// # Errors
    ///
    /// Fails if the name has the form of an entry, but its sequence number can't be parsed.
    pub(crate) fn parse(name: &str) -> Result<Option<Self>> {
        let Some((id, rest)) = name.split_at_checked(ID_LEN) else { return Ok(None) };
        if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(None);
        }
        if rest.starts_with(MIGRATED_MARK) {
            return Ok(Some(Self::migrated(name.to_owned())));
        }
        let Some(number) = [SHARED, TRY, "-"].into_iter().find_map(|mark| rest.strip_prefix(mark)) else {
            return Ok(None);
        };
        match number.parse() {
            Ok(sequence) if (0..MAX_SEQUENCE).contains(&sequence) => {
                Ok(Some(Self { name: name.to_owned(), sequence: Some(sequence) }))
            }
            Ok(_) => Ok(None),
            Err(error) => {
                let message = format!("a queue node has a sequence number in an unknown format: {number}");
                Err(Error::new(ErrorKind::Unexpected, message).with_source(error))
            }
        }
    }

    /// Like [`parse`](Self::parse), for a queue that may belong to another library.
    pub(crate) fn parse_in(name: &str, foreign: Option<Protocol>) -> Result<Option<Self>> {
        if foreign.is_none() {
            return Self::parse(name);
        }
        Ok(foreign::parse(name).map(|(_, sequence)| Self { name: name.to_owned(), sequence: Some(sequence) }))
    }

    /// Wraps the name of a migrated lock, which has no sequence number.
    pub(crate) fn migrated(name: String) -> Self {
        Self { name, sequence: None }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.name
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.name.get(ID_LEN..).is_some_and(|rest| rest.starts_with(SHARED))
    }

    /// Returns the part of a reader's owner ID that its placeholder has too.
    pub(crate) fn reader_id(&self) -> Option<&str> {
        self.is_shared().then(|| &self.name[PLACEHOLDER_PREFIX.len()..ID_LEN])
    }

    /// Returns whether this is a writer that leaves the queue unless it is first.
    pub(crate) fn is_try(&self) -> bool {
        let number = self.name[ID_LEN..].strip_prefix(TRY);
        number.is_some_and(|number| number.len() == SEQUENCE_LEN) && !self.is_placeholder()
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        self.name.starts_with(PLACEHOLDER_PREFIX)
    }

    /// Returns whether the deletion of this node means that its claim has left the queue. That isn't true of a migrated
    /// lock, which is renamed when it is adopted.
    pub(crate) fn has_stable_name(&self) -> bool {
        self.sequence.is_some()
    }

    /// Returns how far the node is ahead of `other` in the queue; negative if the node is behind.
    ///
    /// A queue that is deleted and recreated starts at zero again, but then contains no older nodes.
    pub(crate) fn lead_over(&self, other: &Self) -> i32 {
        match (self.sequence, other.sequence) {
            (Some(own), Some(other)) => other - own,
            (None, Some(_)) => i32::MAX,
            (Some(_), None) => i32::MIN,
            (None, None) => other.name.cmp(&self.name) as i32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(sequence: i32) -> EntryName {
        let name = format!("{:032x}-{sequence:010}", 7);
        EntryName::parse(&name).unwrap().unwrap()
    }

    #[test]
    fn entries_are_ordered_by_sequence_number() {
        for (earlier, later) in [(0, 1), (9, 10), (0, MAX_SEQUENCE - 1), (MAX_SEQUENCE - 2, MAX_SEQUENCE - 1)]
        {
            assert!(entry(earlier).lead_over(&entry(later)) > 0, "{earlier} before {later}");
            assert!(entry(later).lead_over(&entry(earlier)) < 0, "{later} behind {earlier}");
        }
        assert_eq!(entry(7).lead_over(&entry(7)), 0);
    }

    #[test]
    fn sequence_numbers_are_parsed_in_the_server_format() {
        let id = "0123456789abcdef0123456789abcdef";
        for (suffix, sequence) in [
            ("0000000000", Some(0)),
            ("2147483646", Some(MAX_SEQUENCE - 1)),
            ("2147483647", None),
            ("-2147483648", None),
            ("-000000001", None),
            ("+0000000007", Some(7)),
            ("+-000000001", None),
            ("02147483646", Some(MAX_SEQUENCE - 1)),
            ("0-000000001", None),
        ] {
            let name = format!("{id}-{suffix}");
            let expected =
                sequence.map(|sequence| EntryName { name: name.clone(), sequence: Some(sequence) });
            assert_eq!(EntryName::parse(&name).unwrap(), expected);
        }
        let error = EntryName::parse(&format!("{id}-0000000002147483648")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unexpected);
    }

    #[test]
    fn earlier_versions_read_the_number_of_a_reader() {
        let reader = format!("{:032x}{SHARED}{:010}", u128::MAX, 7);
        // This is how they parse it.
        assert_eq!(reader[ID_LEN..].strip_prefix('-').map(str::parse), Some(Ok(7_i32)));
        let evicted = EntryName::parse(&placeholder(&reader)).unwrap().unwrap();
        assert!(evicted.is_shared() && evicted.is_placeholder() && !entry(7).is_shared());
        assert_eq!(evicted.lead_over(&entry(7)), 0);
    }

    #[test]
    fn earlier_versions_read_the_number_of_a_try_lock() {
        let name = format!("{:032x}{TRY}{:010}", u128::MAX, 7);
        assert_eq!(name[ID_LEN..].strip_prefix('-').map(str::parse), Some(Ok(7_i32)));
        let is_try = |name: &str| EntryName::parse(name).unwrap().unwrap().is_try();
        assert!(is_try(&name) && !is_try(&placeholder(&name)) && !is_try(&name.replace(TRY, "-")));
    }

    #[test]
    fn foreign_nodes_are_ignored() {
        for name in
            ["", "lock-0000000001", "é", &"x".repeat(40), "0123456789abcdef0123456789abcdef_0000000001"]
        {
            assert_eq!(EntryName::parse(name).unwrap(), None, "{name}");
        }
    }

    #[test]
    fn paths_are_readable_and_stable() {
        // Changing these would let two versions of an application hold the same lock at the same time.
        let queue = |key: &str| Prefix::new("shop/lock").unwrap().queue(&Key::new(key).unwrap());
        assert_eq!(queue("orders:42"), "/shop/lock/orders:42");
        assert_eq!(queue("../a/\0\u{e9}%"), "/shop/lock/%2E%2E%2Fa%2F%00%C3%A9%25");
        let prefix = Prefix::new("shop/lock").unwrap();
        let key = Key::new("orders/42").unwrap();
        assert_eq!(prefix.record(&key), "/shop/lock/.run:orders%2F42");
        assert_eq!(prefix.eviction(&key), "/shop/lock/.evicted:orders%2F42");
    }

    #[test]
    fn entry_path_len_matches_the_actual_path() {
        let prefix = Prefix::new("shop/lock").unwrap();
        for by_slot in [false, true] {
            let prefix = Prefix { by_slot, ..prefix.clone() };
            for key in ["orders:42", "orders/42", "../a/\0\u{e9}%"] {
                let key = Key::new(key).unwrap();
                let path = format!("{}/{}", prefix.queue(&key), entry(7).as_str());
                assert_eq!(prefix.entry_path_len(&key), path.len(), "{path}");
            }
        }
    }

    #[test]
    fn invalid_prefixes_are_rejected() {
        for bad in
            ["", "/", "/a", "a/", "a//b", ".", "a/..", "a b", "a\0", "é", "zookeeper/x", &"x".repeat(257)]
        {
            assert_eq!(Prefix::new(bad).unwrap_err().kind(), ErrorKind::InvalidInput, "{bad:?}");
        }
        Prefix::new("zookeepers/x").unwrap();
    }
}
