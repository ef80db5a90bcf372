//! Reads the files that a user has specified, and reports settings that cannot be used.

use std::path::{self, Path, PathBuf};

use lock_core::{__private::read_pem, Error, ErrorKind, Result};

/// Certificates or a key in PEM format.
#[derive(Clone)]
pub(crate) enum Pem {
    Data(Vec<u8>),
    File(PathBuf),
}

impl Pem {
    pub(crate) fn from_file(file: &Path) -> Result<Self> {
        let contents: Vec<u8> = read_pem(file)?.into();
        // A pipe can only be read once.
        Ok(path::absolute(file).ok().filter(|file| file.is_file()).map_or(Self::Data(contents), Self::File))
    }

    pub(crate) fn read(&self) -> Result<Vec<u8>> {
        match self {
            Self::Data(contents) => Ok(contents.clone()),
            Self::File(file) => read_pem(file).map(Vec::from),
        }
    }
}

/// Returns the error for settings that cannot be used.
pub(crate) fn misconfigured(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}
