//! The storage format version. It is stored next to the locks, and is incremented whenever the previous release would
//! misread them.

use crate::error::{Error, ErrorKind, Result};

/// The storage format version that this crate writes, which is also the newest that it can read.
pub const FORMAT: u32 = 1;

/// Checks that this crate supports the format version `found`, which was read from the servers.
///
/// # Errors
///
/// [`ErrorKind::UnsafeConfig`]: `found` is larger than [`FORMAT`], or is not a number.
pub fn check_format(found: &str) -> Result<()> {
    if found.trim().parse().is_ok_and(|found: u32| found <= FORMAT) {
        return Ok(());
    }
    let message = format!(
        "a newer version stores its locks here in format {found:?}, but this version only supports formats \
         up to {FORMAT}, so both could hold the same lock; upgrade this application, or use a different \
         prefix"
    );
    Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_formats_are_rejected() {
        for known in ["0", "1", " 1\n"] {
            assert!(check_format(known).is_ok(), "{known:?}");
        }
        for unknown in ["2", "10", "99999999999", "1b", ""] {
            let error = check_format(unknown).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::UnsafeConfig);
            let message = error.to_string();
            assert!(message.contains(&format!("{unknown:?}")) && message.contains("up to 1"), "{message}");
        }
    }
}
