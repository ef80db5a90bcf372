//! Reads the files that a user has specified, and reports settings that cannot be used.

use std::{fs, path::Path};

use lock_core::{Error, ErrorKind, Result};

/// Reads a file that contains `what`.
pub(crate) fn read(what: &str, file: &Path) -> Result<Vec<u8>> {
    fs::read(file).map_err(|error| {
        misconfigured(format!("cannot read the {what} file {}", file.display())).with_source(error)
    })
}

/// Returns the error for settings that cannot be used.
pub(crate) fn misconfigured(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}
