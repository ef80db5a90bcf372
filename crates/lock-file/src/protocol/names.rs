//! Maps keys to file names.

use std::{
    fmt::Write,
    path::{Path, PathBuf},
};

use hmac_sha256::Hash;
use lock_core::Key;

/// The longest encoded key that is used as a file name without being shortened. Most file systems allow 255 bytes, but
/// eCryptfs only allows 143.
const MAX_STEM_LEN: usize = 128;

/// How much of a longer encoded key remains in its file name, so that operators can recognize it.
const READABLE_PREFIX_LEN: usize = 60;

/// The suffix of every lock file. It also turns the keys `.` and `..` into ordinary file names.
pub(crate) const SUFFIX: &str = ".lock";

/// The name of the file whose token is at least that of every removed lock file. No key has a file of this name.
pub(crate) const FLOOR: &str = "~floor";

/// Returns the name of the lock file for `key`.
///
/// Different keys have different names, even on a file system that ignores case or normalizes Unicode: all bytes are
/// ASCII, and uppercase letters only occur in percent escapes. The stem for a long key ends with `~` and the key's
/// SHA-256 hash. A `%` or `~` in the key itself is always escaped.
pub(crate) fn file_name(key: &Key) -> String {
    let mut name = key.percent_encoded(is_unescaped);
    if name.len() > MAX_STEM_LEN {
        name.truncate(READABLE_PREFIX_LEN);
        name.push('~');
        for byte in Hash::hash(key.as_str().as_bytes()) {
            write!(name, "{byte:02x}").expect("writing to a string cannot fail");
        }
    }
    name.push_str(SUFFIX);
    name
}

fn is_unescaped(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte)
}

/// Returns whether `stem` is the file name of a long key, without its suffix.
pub(crate) fn is_shortened(stem: &str) -> bool {
    let is_encoded = |byte: u8| is_unescaped(byte) || byte == b'%' || byte.is_ascii_hexdigit();
    stem.split_once('~').is_some_and(|(start, digest)| {
        (start.len(), digest.len()) == (READABLE_PREFIX_LEN, 64)
            && start.bytes().chain(digest.bytes()).all(is_encoded)
    })
}

/// Returns whether the name of a lock file was shortened, and so contains only the start of its key.
pub(crate) fn has_shortened_name(lock_file: &Path) -> bool {
    lock_file.file_stem().and_then(|stem| stem.to_str()).is_some_and(is_shortened)
}

/// Returns the key of the lock file called `name`, or `None` if no key has that file. For a long key, this returns the
/// shortened name.
pub(crate) fn key_of(name: &str) -> Option<Key> {
    let stem: &str = name.strip_suffix(SUFFIX)?;
    if is_shortened(stem) {
        return Key::new(stem).ok();
    }
    Key::from_percent_encoded(stem).filter(|key| file_name(key) == name)
}

/// Returns the path of another file for the key of `lock_file`. No other key has a file of that name.
pub(crate) fn sibling(lock_file: &Path, extension: &str) -> PathBuf {
    // `with_extension` would turn `..lock`, the file of the key `.`, into the parent directory.
    let mut path: PathBuf = lock_file.to_owned();
    path.set_extension(extension);
    path
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(key: &str) -> String {
        file_name(&Key::new(key).unwrap())
    }

    #[test]
    fn names_are_readable() {
        assert_eq!(name("orders/42"), "orders%2F42.lock");
        assert_eq!(name("backup-db_1.daily"), "backup-db_1.daily.lock");
        assert_eq!(name("A"), "%41.lock");
        assert_eq!(name(".."), "...lock");
        assert_eq!(name("~"), "%7E.lock");
    }

    #[test]
    fn long_keys_with_a_common_prefix_have_different_names() {
        let long = "x".repeat(Key::MAX_LEN);
        let other = format!("{}y", &long[1..]);
        assert!(name(&long).len() <= 143, "{}", name(&long));
        assert_ne!(name(&long), name(&other));
        assert_eq!(
            name(&"a".repeat(129)),
            format!(
                "{}~c12cb024a2e5551cca0e08fce8f1c5e314555cc3fef6329ee994a3db752166ae.lock",
                "a".repeat(60)
            )
        );
    }

    proptest! {
        #[test]
        fn names_are_unique_on_case_insensitive_file_systems(
            key in "[a-cA-C%/.~\\x00é2fF]{1,4}", other in "[a-cA-C%/.~\\x00é2fF]{1,4}"
        ) {
            prop_assert_eq!(name(&key).to_lowercase() == name(&other).to_lowercase(), key == other);
        }
    }
}
