//! Maps keys to row names, and quotes the schema of the lock table.

use lock_core::{
    Key, Result,
    backend::{Semaphore, check_prefix},
};

/// Names longer than this are shortened, because an index entry is limited to about 2,700 bytes.
const MAX_NAME_LEN: usize = 1000;

/// How many characters of a long name are kept.
const HEAD_CHARS: usize = 60;

/// The prefix of a locker's notification channel.
pub(crate) const INBOX_PREFIX: &str = "lock_inbox_";

/// The prefix of the rows that store client info.
const CLIENT_INFO_PREFIX: &str = "%card:";

/// A validated key prefix, which starts the row name of each of a locker's keys.
#[derive(Clone, Debug)]
pub(crate) struct Prefix(String);

impl Prefix {
    pub(crate) fn new(prefix: &str) -> Result<Self> {
        check_prefix(prefix, &[':', '%'])?;
        Ok(Self(prefix.to_owned()))
    }

    /// Returns the row name of `key`. `lock_fence.sql` must compute the same name.
    pub(crate) fn name(&self, key: &Key) -> String {
        let key = key.as_str();
        let mut name = String::with_capacity(self.0.len() + 1 + key.len());
        name.extend([&self.0, ":"]);
        if key.contains(['%', '\0']) {
            // PostgreSQL doesn't allow NUL in text values.
            name.push_str(&key.replace('%', "%25").replace('\0', "%00"));
        } else {
            name.push_str(key);
        }
        if name.len() <= MAX_NAME_LEN {
            return name;
        }
        let mut short: String = name.chars().take(HEAD_CHARS).collect();
        // No other name has these two characters in a row.
        short.push_str("%~");
        for byte in hmac_sha256::Hash::hash(name.as_bytes()) {
            short.push_str(&format!("{byte:02x}"));
        }
        short
    }

    /// Returns the common prefix of the names of all permits, unless some of them are shortened.
    pub(crate) fn stem(&self, semaphore: &Semaphore) -> Option<String> {
        let last = self.name(&semaphore.key(semaphore.count() - 1));
        (!is_shortened(&last)).then(|| stem(&last).to_owned())
    }

    /// Returns the name prefix to scan for the keys that start with `prefix`.
    pub(crate) fn scan_prefix(&self, prefix: &str) -> String {
        format!("{}:{}", self.0, prefix.split(['%', '\0']).next().unwrap_or_default())
    }

    /// Returns the shortened name that [`key`](Self::key) turns into `key`, if there is one.
    pub(crate) fn shortened(&self, key: &Key) -> Option<String> {
        Some(format!("{}:{}", self.0, key.as_str())).filter(|name| is_shortened(name))
    }

    /// Returns the key of `name`. A long key can't be recovered, so its shortened form is returned instead.
    pub(crate) fn key(&self, name: &str) -> Option<Key> {
        let encoded = name.strip_prefix(&self.0)?.strip_prefix(':')?;
        Key::from_percent_encoded(encoded).or_else(|| Key::new(encoded).ok())
    }
}

fn is_shortened(name: &str) -> bool {
    name.rsplit_once("%~")
        .is_some_and(|(head, digest)| head.chars().count() == HEAD_CHARS && digest.len() == 64)
}

/// Returns the name of a permit without its index.
pub(crate) fn stem(name: &str) -> &str {
    name.trim_end_matches(|character: char| character.is_ascii_digit())
}

/// Returns the name of the row that stores the last eviction from the lock `name`. No lock's name starts with `%`.
pub(crate) fn eviction(name: &str) -> String {
    format!("%evicted:{name}")
}

/// Returns the name of the row that stores the client info of `process`.
pub(crate) fn client_info(process: &str) -> String {
    format!("{CLIENT_INFO_PREFIX}{process}")
}

/// Returns `schema` as an SQL identifier.
pub(crate) fn quote_schema(schema: &str) -> String {
    if schema == "public" {
        return schema.to_owned();
    }
    let mut quoted = String::from("U&\"");
    for character in schema.chars() {
        match character {
            '"' => quoted.push_str("\"\""),
            // A line break would terminate a comment, and `$lock$` would terminate a function body.
            '\\' | '$' | '\0'..='\x1f' => quoted.push_str(&format!("\\{:04X}", u32::from(character))),
            _ => quoted.push(character),
        }
    }
    // Omit the `U&` if there are no escapes, as in most names, because administrators read this SQL.
    let skip = if quoted.contains('\\') { 0 } else { 2 };
    format!("{}\"", &quoted[skip..])
}
