//! How keys are named in the table, and where the table is.

use lock_core::{Error, ErrorKind, Key, Result, backend::Semaphore};

/// Names longer than this are shortened: an index takes no more than about 2,700 bytes.
const LONGEST: usize = 1000;

/// How many characters of a long name are kept.
const KEPT: usize = 60;

/// How the name of a locker's notification channel starts. The channels of older versions start differently.
pub(crate) const INBOX_PREFIX: &str = "lock_inbox_";

#[derive(Clone, Debug)]
pub(crate) struct Prefix(String);

impl Prefix {
    const MAX_LEN: usize = 256;

    pub(crate) fn new(prefix: &str) -> Result<Self> {
        let allowed = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b':' | b'%');
        if !prefix.is_empty() && prefix.len() <= Self::MAX_LEN && prefix.bytes().all(allowed) {
            return Ok(Self(prefix.to_owned()));
        }
        let message = format!(
            "the prefix must be 1 to {} visible ASCII characters without colons or percent signs",
            Self::MAX_LEN
        );
        Err(Error::new(ErrorKind::InvalidInput, message).without_effect())
    }

    /// Returns the name of `key`, as the function `lock_fence` in `setup.sql` makes it too.
    pub(crate) fn name(&self, key: &Key) -> String {
        let key = key.as_str();
        let mut name = String::with_capacity(self.0.len() + 1 + key.len());
        name.extend([&self.0, ":"]);
        if key.contains(['%', '\0']) {
            // PostgreSQL takes no NUL in a text.
            name.push_str(&key.replace('%', "%25").replace('\0', "%00"));
        } else {
            name.push_str(key);
        }
        if name.len() <= LONGEST {
            return name;
        }
        let mut short: String = name.chars().take(KEPT).collect();
        // No other name has these two characters in a row.
        short.push_str("%~");
        for byte in hmac_sha256::Hash::hash(name.as_bytes()) {
            short.push_str(&format!("{byte:02x}"));
        }
        short
    }

    /// Returns the text that the names of all permits start with, unless some of them are shortened.
    pub(crate) fn stem(&self, semaphore: &Semaphore) -> Option<String> {
        let last: String = self.name(&semaphore.key(semaphore.count() - 1));
        (!is_shortened(&last)).then(|| stem(&last).to_owned())
    }

    /// Returns a text that the names of all keys that start with `prefix` start with.
    pub(crate) fn start(&self, prefix: &str) -> String {
        format!("{}:{}", self.0, prefix.split(['%', '\0']).next().unwrap_or_default())
    }

    /// Returns the shortened name that [`key`](Self::key) turns into `key`, if there is one.
    pub(crate) fn shortened(&self, key: &Key) -> Option<String> {
        Some(format!("{}:{}", self.0, key.as_str())).filter(|name| is_shortened(name))
    }

    /// Returns the key of `name`. A name that was shortened stands for its key.
    pub(crate) fn key(&self, name: &str) -> Option<Key> {
        let encoded = name.strip_prefix(&self.0)?.strip_prefix(':')?;
        Key::from_percent_encoded(encoded).or_else(|| Key::new(encoded).ok())
    }
}

fn is_shortened(name: &str) -> bool {
    name.rsplit_once("%~").is_some_and(|(kept, digest)| kept.chars().count() == KEPT && digest.len() == 64)
}

/// Returns the name of a permit without its index.
pub(crate) fn stem(name: &str) -> &str {
    name.trim_end_matches(|character: char| character.is_ascii_digit())
}

/// Returns the name under which the last eviction from the key of this name is kept. No key's name begins so.
pub(crate) fn eviction(name: &str) -> String {
    format!("%evicted:{name}")
}

pub(crate) fn card(process: &str) -> String {
    format!("%card:{process}")
}

pub(crate) fn in_schema(statement: &str, schema: &str) -> String {
    if schema == "public" {
        return statement.to_owned();
    }
    let mut quoted = String::from("U&\"");
    for character in schema.chars() {
        match character {
            '"' => quoted.push_str("\"\""),
            // Line breaks would end a comment, and `$lock$` a function.
            '\\' | '$' | '\0'..='\x1f' => quoted.push_str(&format!("\\{:04X}", u32::from(character))),
            _ => quoted.push(character),
        }
    }
    // Most names need no escapes, and people read the SQL.
    let plain = if quoted.contains('\\') { 0 } else { 2 };
    statement.replace("public", &format!("{}\"", &quoted[plain..]))
}
