//! The names of nodes, and the order in which nodes queue.

use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::{self, Claim, FORMAT, OwnerId},
    movable::Slot,
};

/// The path above all locks, checked.
#[derive(Clone, Debug)]
pub(crate) struct Prefix {
    path: String,
    /// Whether the queues of a slot are together, so that a mover can find them.
    by_slot: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryName {
    name: String,
    /// `None` for a hold that came from another cluster. Such a hold is before all nodes with a number.
    sequence: Option<i32>,
}

/// The number of hex digits of an owner id, with which the name of each node of ours begins.
pub(crate) const ID_LEN: usize = 32;

/// What follows the owner id in the name of a node that came from another cluster.
pub(crate) const FROM_ELSEWHERE: char = '=';

/// What precedes the sequence number in the name of a reader's node. Earlier versions parse it as the sign of the
/// number, so their writers wait for readers. They would ignore a node with any other mark.
const SHARED: &str = "-+";

/// What replaces the start of the owner ID in the name of an evicted holder's placeholder.
const NOBODY: &str = "000000000000";

/// The number at which servers stop counting: each further node gets this number or a negative number, so such nodes
/// have no order. A queue reaches this number only if it has never been empty since it was made.
const LAST: i32 = i32::MAX;

impl Prefix {
    const MAX_LEN: usize = 256;

    pub(crate) fn new(prefix: &str) -> Result<Self> {
        let refuse = |reason: String| Err(Error::new(ErrorKind::InvalidInput, reason).without_effect());
        let parts: Vec<&str> = prefix.split('/').collect();
        if prefix.len() > Self::MAX_LEN || !prefix.bytes().all(|byte| byte.is_ascii_graphic()) {
            return refuse(format!("the prefix must be 1 to {} visible ASCII characters", Self::MAX_LEN));
        }
        if parts.iter().any(|part| matches!(*part, "" | "." | "..")) {
            return refuse(
                "the prefix must be a path without a leading or trailing slash, and without empty, `.` or \
                 `..` segments"
                    .to_owned(),
            );
        }
        if parts[0] == "zookeeper" {
            return refuse("the prefix must not be under /zookeeper, which is reserved".to_owned());
        }
        Ok(Self { path: format!("/{prefix}"), by_slot: false })
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Returns the node under which the claims on `key` queue: `/<prefix>/<key>`, or `/<prefix>/.slots/<slot>/<key>` if
    /// the queues of a slot are together. No key can add a slash.
    pub(crate) fn queue(&self, key: &Key) -> String {
        let encoded = key.percent_encoded(is_plain);
        if self.by_slot {
            return format!("{}/{encoded}", self.slot(Slot::of(key)));
        }
        format!("{}/{encoded}", self.path)
    }

    /// Returns the length in bytes of a writer's path in the queue of `key`. A reader's path is one byte longer, and
    /// the path of a hold from another cluster may be somewhat longer.
    pub(crate) fn len_of_entry(&self, key: &Key) -> usize {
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

/// Returns whether a byte of a key stands for itself in the name of a node.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'/' | b'.')
}

/// Names that begin with a dot, as the name of no key does.
impl Prefix {
    pub(crate) fn by_slot(self) -> Self {
        Self { by_slot: true, ..self }
    }

    /// Returns whether the queues of a slot are together, so that a mover can find them.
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

    /// Returns the node that keeps the record of the last run under `key`.
    ///
    /// Records have no node above them but the prefix: the first user would make that node, and keep others out who may
    /// use the prefix.
    pub(crate) fn record(&self, key: &Key) -> String {
        format!("{}/.run:{}", self.path, key.percent_encoded(is_plain))
    }

    /// Returns the node that keeps the text of the last eviction from `key`.
    pub(crate) fn eviction(&self, key: &Key) -> String {
        format!("{}/{EVICTED}{}", self.path, key.percent_encoded(is_plain))
    }
}

/// What the names of the nodes begin with that keep the texts of evictions.
pub(crate) const EVICTED: &str = ".evicted:";

/// Returns the data for the node of the prefix: the format of everything below. Earlier versions did not write the
/// format.
pub(crate) fn format() -> String {
    format!("{TELLS_FORMAT}{FORMAT}")
}

/// Refuses a prefix whose node has this data if a later version keeps its locks there.
pub(crate) fn check_format(data: &[u8]) -> Result<()> {
    let data = String::from_utf8_lossy(data);
    // A node that an operator made may contain anything.
    data.strip_prefix(TELLS_FORMAT).map_or(Ok(()), backend::check_format)
}

const TELLS_FORMAT: &str = "format ";

/// Returns the path of the node of `claim` under `queue`, without the sequence number that the server appends.
pub(crate) fn stem(queue: &str, claim: &Claim) -> String {
    format!("{queue}/{}{}", claim.owner(), if claim.is_shared() { SHARED } else { "-" })
}

/// Returns the name of the node that takes the place of `node` after an eviction.
pub(crate) fn placeholder(node: &str) -> String {
    format!("{NOBODY}{}", node.get(NOBODY.len()..).unwrap_or_default())
}

/// Returns whether requests of `owner` left this node in a queue. Copies of holds do not count, since others put them
/// there.
pub(crate) fn is_left_by(node: &str, owner: OwnerId) -> bool {
    !is_copy(node) && node.starts_with(&owner.to_string())
}

/// Returns whether a node of ours is the copy of a hold from another cluster. A copy lives until somebody deletes it.
pub(crate) fn is_copy(node: &str) -> bool {
    node.get(ID_LEN..).is_some_and(|rest| rest.starts_with("=copy:"))
}

impl EntryName {
    /// Reads the name of a node. Returns `None` if the node is not ours, or if its number has no order.
    ///
    /// # Errors
    ///
    /// The name is like those of our nodes, but its number cannot be compared.
    pub(crate) fn parse(name: &str) -> Result<Option<Self>> {
        let Some((id, rest)) = name.split_at_checked(ID_LEN) else { return Ok(None) };
        if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(None);
        }
        if rest.starts_with(FROM_ELSEWHERE) {
            return Ok(Some(Self::from_elsewhere(name.to_owned())));
        }
        let Some(number) = rest.strip_prefix(SHARED).or_else(|| rest.strip_prefix('-')) else {
            return Ok(None);
        };
        match number.parse() {
            Ok(sequence) if (0..LAST).contains(&sequence) => {
                Ok(Some(Self { name: name.to_owned(), sequence: Some(sequence) }))
            }
            Ok(_) => Ok(None),
            Err(error) => {
                let message = format!("a queue node has a sequence number in an unknown format: {number}");
                Err(Error::new(ErrorKind::Unexpected, message).with_source(error))
            }
        }
    }

    /// Makes the name of a hold from another cluster, which has no number.
    pub(crate) fn from_elsewhere(name: String) -> Self {
        Self { name, sequence: None }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.name
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.name[ID_LEN..].starts_with(SHARED)
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        self.name.starts_with(NOBODY)
    }

    /// Returns whether the deletion of this node ends the claim behind it. A hold that came from another cluster gets
    /// another name when it is taken over.
    pub(crate) fn keeps_its_name(&self) -> bool {
        self.sequence.is_some()
    }

    /// Returns how far the node is ahead of `other` in the queue; negative if the node is behind.
    ///
    /// A queue that is deleted and made again starts at zero, but then contains no older node.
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
    fn the_order_is_that_of_the_numbers() {
        for (earlier, later) in [(0, 1), (9, 10), (0, LAST - 1), (LAST - 2, LAST - 1)] {
            assert!(entry(earlier).lead_over(&entry(later)) > 0, "{earlier} before {later}");
            assert!(entry(later).lead_over(&entry(earlier)) < 0, "{later} behind {earlier}");
        }
        assert_eq!(entry(7).lead_over(&entry(7)), 0);
    }

    #[test]
    fn numbers_are_read_as_servers_write_them() {
        let id = "0123456789abcdef0123456789abcdef";
        for (suffix, sequence) in [
            ("0000000000", Some(0)),
            ("2147483646", Some(LAST - 1)),
            ("2147483647", None),
            ("-2147483648", None),
            ("-000000001", None),
            ("+0000000007", Some(7)),
            ("+-000000001", None),
        ] {
            let name = format!("{id}-{suffix}");
            let read = sequence.map(|sequence| EntryName { name: name.clone(), sequence: Some(sequence) });
            assert_eq!(EntryName::parse(&name).unwrap(), read);
        }
        let error = EntryName::parse(&format!("{id}-0000000002147483648")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unexpected);
    }

    #[test]
    fn earlier_versions_read_the_number_of_a_reader() {
        let reader: String = format!("{:032x}{SHARED}{:010}", u128::MAX, 7);
        // This is how they parse it.
        assert_eq!(reader[ID_LEN..].strip_prefix('-').map(str::parse), Some(Ok(7_i32)));
        let evicted: EntryName = EntryName::parse(&placeholder(&reader)).unwrap().unwrap();
        assert!(evicted.is_shared() && evicted.is_placeholder() && !entry(7).is_shared());
        assert_eq!(evicted.lead_over(&entry(7)), 0);
    }

    #[test]
    fn nodes_of_others_are_passed_over() {
        for name in
            ["", "lock-0000000001", "é", &"x".repeat(40), "0123456789abcdef0123456789abcdef_0000000001"]
        {
            assert_eq!(EntryName::parse(name).unwrap(), None, "{name}");
        }
    }

    #[test]
    fn queues_are_readable_and_stay_as_they_are() {
        // If these names changed, two versions of a program could hold one lock at once.
        let queue = |key: &str| Prefix::new("shop/lock").unwrap().queue(&Key::new(key).unwrap());
        assert_eq!(queue("orders:42"), "/shop/lock/orders:42");
        assert_eq!(queue("../a/\0\u{e9}%"), "/shop/lock/%2E%2E%2Fa%2F%00%C3%A9%25");
        let (prefix, key) = (Prefix::new("shop/lock").unwrap(), Key::new("orders/42").unwrap());
        assert_eq!(prefix.record(&key), "/shop/lock/.run:orders%2F42");
        assert_eq!(prefix.eviction(&key), "/shop/lock/.evicted:orders%2F42");
    }

    #[test]
    fn the_length_of_a_path_is_known_before_it_is_made() {
        let prefix = Prefix::new("shop/lock").unwrap();
        for by_slot in [false, true] {
            let prefix = Prefix { by_slot, ..prefix.clone() };
            for key in ["orders:42", "orders/42", "../a/\0\u{e9}%"] {
                let key = Key::new(key).unwrap();
                let path = format!("{}/{}", prefix.queue(&key), entry(7).as_str());
                assert_eq!(prefix.len_of_entry(&key), path.len(), "{path}");
            }
        }
    }

    #[test]
    fn bad_prefixes_are_refused() {
        for bad in
            ["", "/", "/a", "a/", "a//b", ".", "a/..", "a b", "a\0", "é", "zookeeper/x", &"x".repeat(257)]
        {
            assert_eq!(Prefix::new(bad).unwrap_err().kind(), ErrorKind::InvalidInput, "{bad:?}");
        }
        Prefix::new("zookeepers/x").unwrap();
    }
}
