//! The name under which a key's record is stored.

use hmac_sha256::Hash;
use lock_core::Key;

const DEFAULT_PREFIX: &str = "lock";
const MAX_SLUG_LEN: usize = 40;
const HASH_DIGITS: usize = 32;

/// Returns the name of the record of `key`. It is a DNS subdomain, as Kubernetes requires, and safe in a URL's path.
///
/// Under the default prefix, a key that is such a subdomain is its own name, so programs that don't use this library
/// can refer to the same record. Any other name consists of a readable part and a hash of the prefix and the key.
///
/// # Examples
///
/// ```
/// use lock_core::Key;
/// use lock_register::name_of;
///
/// assert_eq!(name_of("lock", &Key::new("billing-leader")?), "billing-leader");
/// assert!(name_of("lock", &Key::new("Reports/daily")?).starts_with("reports-daily--"));
/// # Ok::<(), lock_core::Error>(())
/// ```
#[must_use]
pub fn name_of(prefix: &str, key: &Key) -> String {
    let key = key.as_str();
    if prefix == DEFAULT_PREFIX && is_subdomain(key) && !ends_with_hash(key) {
        return key.to_owned();
    }
    let words: Vec<&str> =
        key.split(|char: char| !char.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let mut slug: String = if words.is_empty() { "key".to_owned() } else { words.join("-").to_lowercase() };
    slug.truncate(MAX_SLUG_LEN);
    let hash: [u8; 32] = Hash::hash(format!("{prefix}\0{key}").as_bytes());
    let digits: String = hash[..HASH_DIGITS / 2].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}--{digits}", slug.trim_end_matches('-'))
}

fn is_subdomain(name: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Returns whether `key` could be the hashed name of another key.
fn ends_with_hash(key: &str) -> bool {
    key.rsplit_once("--")
        .is_some_and(|(_, end)| end.len() == HASH_DIGITS && end.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn name(prefix: &str, key: &str) -> String {
        name_of(prefix, &Key::new(key).unwrap())
    }

    #[test]
    fn names_never_change() {
        assert_eq!(name("lock", "a.b-1"), "a.b-1");
        assert_eq!(name("lock", "Orders/42"), "orders-42--a16f8479408cfa2f5d18fbb2ee77fad5");
        assert_eq!(name("shop", "leader"), "leader--2d01c2683eb554c645bd5e43d9ff546d");
        assert_eq!(name("lock", "é"), "key--b58bc9b9242b5046bc66adaec729ee87");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn names_are_valid_and_never_the_name_of_another_key(key in "\\PC{1,60}|[-.a0A]{1,6}|[-a]{30,300}") {
            let first: String = name("lock", &key);
            prop_assert!(is_subdomain(&first), "{first}");
            prop_assert!(first == key || name("lock", &first) != first);
            prop_assert_ne!(name("other", &key), first);
        }
    }
}
