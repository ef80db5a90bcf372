//! The name of the file for a key.

use std::{
    fmt::Write,
    path::{Path, PathBuf},
};

use hmac_sha256::Hash;
use lock_core::Key;

/// The longest encoded key that serves as the file name unchanged. Most file systems take 255 bytes, eCryptfs takes
/// 143.
const LONGEST: usize = 128;

/// How much of a longer encoded key is kept, for people who read the directory.
const KEPT: usize = 60;

/// The end of the names of lock files. With it, `.` and `..` are names like any other.
pub(crate) const ENDING: &str = ".lock";

/// Returns the name of the file of `key`.
///
/// Different keys have different names, even on a file system that does not distinguish capitals or the forms of an
/// accent. Capitals occur only in the hex digits after a `%`, which has no other use, and all bytes are ASCII. In the
/// name of a long key, the SHA-256 of the key follows a `~`; a `~` in the key itself is always encoded.
pub(crate) fn file_name(key: &Key) -> String {
    let mut name = key.percent_encoded(is_kept);
    if name.len() > LONGEST {
        name.truncate(KEPT);
        name.push('~');
        for byte in Hash::hash(key.as_str().as_bytes()) {
            write!(name, "{byte:02x}").expect("a string takes all");
        }
    }
    name.push_str(ENDING);
    name
}

fn is_kept(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte)
}

/// Returns whether `stem` is the file name of a long key, without its ending.
pub(crate) fn is_shortened(stem: &str) -> bool {
    let is_encoded = |byte: u8| is_kept(byte) || byte == b'%' || byte.is_ascii_hexdigit();
    stem.split_once('~').is_some_and(|(start, digest)| {
        (start.len(), digest.len()) == (KEPT, 64) && start.bytes().chain(digest.bytes()).all(is_encoded)
    })
}

/// Returns whether the name of a lock file is too short to contain its key.
pub(crate) fn lacks_key(lock_file: &Path) -> bool {
    lock_file.file_stem().and_then(|stem| stem.to_str()).is_some_and(is_shortened)
}

/// Returns the key of the lock file called `name`, or `None` if no key has that file. For a long key, this returns the
/// shortened name.
pub(crate) fn key_of(name: &str) -> Option<Key> {
    let stem: &str = name.strip_suffix(ENDING)?;
    if is_shortened(stem) {
        return Key::new(stem).ok();
    }
    Key::from_percent_encoded(stem).filter(|key| file_name(key) == name)
}

/// Returns the path of another file for the key of `lock_file`. No other key has a file of that name.
pub(crate) fn beside(lock_file: &Path, extension: &str) -> PathBuf {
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
    fn names_can_be_read() {
        assert_eq!(name("orders/42"), "orders%2F42.lock");
        assert_eq!(name("backup-db_1.daily"), "backup-db_1.daily.lock");
        assert_eq!(name("A"), "%41.lock");
        assert_eq!(name(".."), "...lock");
        assert_eq!(name("~"), "%7E.lock");
    }

    #[test]
    fn long_keys_that_differ_at_the_end_alone_have_names_of_their_own() {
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
        fn no_two_keys_share_a_name_even_where_capitals_are_not_distinguished(
            one in "[a-cA-C%/.~\\x00é2fF]{1,4}", other in "[a-cA-C%/.~\\x00é2fF]{1,4}"
        ) {
            prop_assert_eq!(name(&one).to_lowercase() == name(&other).to_lowercase(), one == other);
        }
    }
}
