//! Reads configuration files, certificates and passwords, with a limit on their size.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

const MAX_MIB: u64 = 16;

/// Like [`std::fs::read`], but for a file that should be small.
///
/// # Errors
///
/// Fails if the file can't be read, or is larger than 16 MiB.
pub fn read_small_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_small(File::open(path)?)
}

/// Like [`read_small_file`], for a file that is already open.
///
/// # Errors
///
/// Same as [`read_small_file`].
pub fn read_small(file: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file.take((MAX_MIB << 20) + 1).read_to_end(&mut bytes)? as u64 > MAX_MIB << 20 {
        let message = format!("it is larger than the limit of {MAX_MIB} MiB; check the path");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}
