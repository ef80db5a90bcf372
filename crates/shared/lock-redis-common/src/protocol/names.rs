//! How keys are named in Redis.

use std::borrow::Cow;

use lock_core::{Key, Result, backend::check_prefix, movable::Slot};
use rand::RngExt;

use crate::protocol::value::escape_pattern;

/// The validated prefix of all Redis keys.
#[derive(Clone, Debug)]
pub struct Prefix {
    prefix: String,
    mark: &'static str,
    /// Whether a key's bucket is its shard slot, instead of a hash of its encoded name.
    by_slot: bool,
}

/// The Redis keys of one lock. They share a single string, because they are created for every request.
#[derive(Clone, Debug)]
pub struct Names {
    /// `<lock><fence><queue>`
    text: String,
    lock: usize,
    fence: usize,
}

// A counter serves all keys of a bucket, so that the number of counters does not grow with the keys ever locked. There
// are several buckets, so that a cluster spreads the keys over its nodes.
const BUCKETS: u64 = 256;

const HEX: &[u8; 16] = b"0123456789abcdef";

impl Prefix {
    /// Checks `prefix`.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if the prefix is empty, too long, or contains characters
    /// that are not allowed.
    pub fn new(prefix: &str) -> Result<Self> {
        // Braces select the hash slot in Redis Cluster.
        check_prefix(prefix, &['{', '}'])?;
        Ok(Self { prefix: prefix.to_owned(), mark: "", by_slot: false })
    }

    /// Separates these keys from those of another backend with any prefix, by putting `mark` inside the braces, before
    /// the bucket.
    #[must_use]
    pub fn marked(self, mark: &'static str) -> Self {
        Self { mark, ..self }
    }

    /// Returns the key that stores the format version. No lock or channel has this name.
    #[must_use]
    pub fn format(&self) -> String {
        format!("{}:#format", self.prefix)
    }

    /// Returns a channel that no other locker has.
    #[must_use]
    pub fn channel(&self) -> String {
        format!("{}:#{:016x}", self.prefix, rand::rng().random::<u64>())
    }

    /// Returns the names of `key`: `<prefix>:{<bucket>}:<key>`, `<prefix>:{<bucket>}#fence` and
    /// `<prefix>:{<bucket>}#queue:<key>`.
    ///
    /// Redis Cluster hashes only the text in braces, so these three are always on the same node. A lock can't collide
    /// with a counter or a queue, because they have `#` where a lock has `:`.
    #[must_use]
    pub fn names(&self, key: &Key) -> Names {
        let encoded: Cow<'_, str> = encode(key);
        let bucket = self.bucket(key, &encoded);
        let digits = [HEX[bucket >> 4], HEX[bucket & 15]].map(char::from);
        let mut text =
            String::with_capacity(3 * (self.prefix.len() + self.mark.len() + 14) + 2 * encoded.len());
        let mut add = |rest: &[&str]| {
            [self.prefix.as_str(), ":{", self.mark].iter().for_each(|part| text.push_str(part));
            text.extend(digits);
            text.push('}');
            rest.iter().for_each(|part| text.push_str(part));
            text.len()
        };
        let lock = add(&[":", &encoded]);
        let fence = add(&["#fence"]);
        add(&["#queue:", &encoded]);
        Names { text, lock, fence }
    }

    fn bucket(&self, key: &Key, encoded: &str) -> usize {
        if self.by_slot {
            return Slot::of(key).index();
        }
        usize::try_from(fnv1a(encoded.as_bytes()) % BUCKETS).expect("it is below 256")
    }

    /// Puts all keys of a slot into one bucket, which has the number of the slot.
    #[must_use]
    pub fn by_slot(self) -> Self {
        Self { by_slot: true, ..self }
    }

    /// Returns the common prefix of all locks in a shard slot: `<prefix>:{<slot>}:`.
    #[must_use]
    pub fn slot(&self, slot: Slot) -> String {
        format!("{}:{{{}{:02x}}}:", self.prefix, self.mark, slot.index())
    }

    /// Returns a key that Redis Cluster stores on the same node as the locks of a bucket.
    #[must_use]
    pub fn bucket_name(&self, bucket: usize) -> String {
        format!("{}:{{{}{bucket:02x}}}", self.prefix, self.mark)
    }

    /// Returns a pattern that matches the names of all locks whose keys start with `start`.
    #[must_use]
    pub fn locks_starting_with(&self, start: &str) -> String {
        format!(
            "{}:{{{}??}}:{}*",
            escape_pattern(&self.prefix),
            self.mark,
            escape_pattern(&encode_start(start))
        )
    }

    /// Returns what a script needs to compute the locks of the semaphore `name`: the prefix, the encoded start of the
    /// permits' keys, and the low byte of its hash. This is only valid for a prefix without a mark.
    #[must_use]
    pub fn semaphore(&self, name: &str) -> [String; 3] {
        let stem = encode_start(name) + "#permit";
        let seed = fnv1a(stem.as_bytes()) % BUCKETS;
        [self.prefix.clone(), stem, seed.to_string()]
    }

    /// Returns the key that describes a client process: `<prefix>:{process}:<process>`. Redis Cluster stores all of
    /// them on one node, so that a single request can read many.
    #[must_use]
    pub fn client_info(&self, process: &str) -> String {
        format!("{}:{{{}process}}:{process}", self.prefix, self.mark)
    }

    /// Returns the key that describes a client process in the bucket of `lock`, which is only stored on Redis Cluster:
    /// `<prefix>:{<bucket>}#process:<process>`.
    #[must_use]
    pub fn client_info_next_to(lock: &str, process: &str) -> String {
        format!("{}#process:{process}", lock.split_inclusive('}').next().unwrap_or_default())
    }

    /// Returns the name of a slot's marker: `<prefix>:{<slot>}#marker`.
    #[must_use]
    pub fn marker(&self, slot: Slot) -> String {
        self.slot_key(slot, "marker")
    }

    /// Returns the key for other data of a shard slot: `<prefix>:{<slot>}#<kind>`.
    #[must_use]
    pub fn slot_key(&self, slot: Slot, kind: &str) -> String {
        format!("{}:{{{}{:02x}}}#{kind}", self.prefix, self.mark, slot.index())
    }
}

impl Names {
    /// Returns the name of the lock.
    #[must_use]
    pub fn lock(&self) -> &str {
        &self.text[..self.lock]
    }

    /// Returns the name of the counter that supplies the lock's tokens.
    #[must_use]
    pub fn fence(&self) -> &str {
        &self.text[self.lock..self.fence]
    }

    /// Returns the name of the queue of the lock's waiters.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.text[self.fence..]
    }

    /// Returns the key of the run history: `<prefix>:{<bucket>}#run:<key>`. It is built on demand, because few locks
    /// have one.
    #[must_use]
    pub fn record(&self) -> String {
        self.related_key("run")
    }

    /// Returns the name of the last eviction: `<prefix>:{<bucket>}#evicted:<key>`.
    #[must_use]
    pub fn eviction(&self) -> String {
        self.related_key("evicted")
    }

    /// Returns the key that stores the readers of a shared lock: `<prefix>:{<bucket>}#readers:<key>`.
    #[must_use]
    pub fn readers(&self) -> String {
        self.related_key("readers")
    }

    /// Returns the key with which readers check that a waiting writer is alive: `<prefix>:{<bucket>}#probe:<key>`.
    #[must_use]
    pub fn probe(&self) -> String {
        self.related_key("probe")
    }

    fn related_key(&self, kind: &str) -> String {
        let (stem, key) = self.lock().split_at(self.fence().len() - "#fence".len());
        format!("{stem}#{kind}{key}")
    }
}

/// Returns whether a backend with this `prefix` may store its own data under `name`. Other libraries often use names
/// such as `lock:orders` or `lock:{orders}:42`, which don't collide with ours.
pub(crate) fn is_reserved(prefix: &str, name: &str) -> bool {
    let Some(name) = name.strip_prefix(prefix) else { return false };
    let Some((tag, rest)) = name.strip_prefix(":{").and_then(|name| name.split_once('}')) else {
        return name == ":#format" || name.starts_with(":#server") || name.starts_with(":#open:");
    };
    let tag = ["redlock:", "redslot:", "slot:"].iter().find_map(|mark| tag.strip_prefix(mark)).unwrap_or(tag);
    let is_bucket = tag.len() == 2 && tag.bytes().all(|byte| HEX.contains(&byte));
    (is_bucket || matches!(tag, "process" | "redlock")) && rest.starts_with([':', '#'])
}

/// Returns a key as it appears in Redis keys.
fn encode(key: &Key) -> Cow<'_, str> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'{' | b'}' | b'%');
    match key.as_str() {
        plain if plain.bytes().all(is_allowed) => Cow::Borrowed(plain),
        _ => Cow::Owned(key.percent_encoded(is_allowed)),
    }
}

/// Encodes the start of a key. Returns an empty string if `text` is empty, or longer than any key.
fn encode_start(text: &str) -> String {
    Key::new(text).map(|key| encode(&key).into_owned()).unwrap_or_default()
}

/// Returns the 64-bit FNV-1a hash. It is simple, and the same in every version and language that shares the locks.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock_name(key: &str) -> String {
        Prefix::new("lock").unwrap().names(&Key::new(key).unwrap()).lock().to_owned()
    }

    #[test]
    fn key_names_are_readable_and_stable() {
        // Changing these would let two versions of an application hold the same lock concurrently.
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c, "a published test vector of FNV-1a");
        assert_eq!(lock_name("orders/42"), "lock:{df}:orders/42");
        assert_eq!(lock_name("{a}b\r\n%"), "lock:{67}:%7Ba%7Db%0D%0A%25");
    }

    #[test]
    fn lock_and_counter_share_a_slot_and_differ() {
        let names = Prefix::new("lock").unwrap().names(&Key::new("#fence").unwrap());
        let tag = |name: &str| name[name.find('{').unwrap()..=name.find('}').unwrap()].to_owned();
        for other in [names.fence(), names.queue(), &names.record()] {
            assert_eq!(tag(names.lock()), tag(other));
            assert_ne!(names.lock(), other);
        }
        assert_eq!(names.queue(), "lock:{33}#queue:#fence");
        assert_eq!(names.record(), "lock:{33}#run:#fence");
    }

    #[test]
    fn only_our_own_names_are_reserved() {
        for (number, mark) in (0..2000).zip(["", "redlock:", "redslot:", "slot:"].into_iter().cycle()) {
            let prefix = Prefix::new("lock").unwrap().marked(mark);
            let names = prefix.names(&Key::new(&format!("é}}{number}")).unwrap());
            for name in [
                names.lock(),
                names.fence(),
                &names.record(),
                &prefix.format(),
                "lock:#server",
                "lock:#open:10000:0",
                &prefix.client_info("a"),
            ] {
                assert!(is_reserved("lock", name) && !is_reserved("loc", name), "{name}");
            }
        }
        for name in ["lock", "lock:orders", "lock:#1", "lock:{42}", "lock:{user:42}:a", "lock:{é}:", "lock:{"]
        {
            assert!(!is_reserved("lock", name), "{name}");
        }
    }

    #[test]
    fn invalid_prefixes_are_rejected() {
        for bad in ["", "a{b", "a}", "a b", "a\n", "é", &"x".repeat(257)] {
            assert_eq!(Prefix::new(bad).unwrap_err().kind(), lock_core::ErrorKind::InvalidInput, "{bad:?}");
        }
    }
}
