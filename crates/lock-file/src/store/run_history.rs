//! The run history of a scheduled job, which is stored next to its lock file.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    thread,
};

use lock_core::Result;
use tokio::sync::oneshot;

use crate::{
    error::io_error,
    protocol::names::sibling,
    sys::temp_file::{TempFile, open_flags},
};

/// An upper bound on the size of a record.
const MAX_SIZE: u64 = 4096;

/// Returns the path of the record for the key of `lock_file`.
///
/// It cannot collide with a file of another key, because lock files have a different suffix and unique stems.
pub(crate) fn path_for(lock_file: &Path) -> PathBuf {
    sibling(lock_file, "run")
}

pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    let file = OpenOptions::new().read(true).custom_flags(open_flags()).open(path);
    let read = file.and_then(|file| {
        let mut bytes = Vec::new();
        file.take(MAX_SIZE).read_to_end(&mut bytes)?;
        Ok(bytes)
    });
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => {
            let bytes = read.map_err(|error| io_error(error, path))?;
            Ok(Some(String::from_utf8_lossy(&bytes).trim_end_matches('\0').to_owned()))
        }
    }
}

/// A record that has been written to a temporary file, but not committed yet.
pub(crate) struct NewRecord {
    temp: TempFile,
    text: String,
}

impl NewRecord {
    /// Writes `text` to a temporary file in the same directory as `path`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. The current record is not changed.
    pub(crate) async fn write(path: &Path, text: &str) -> io::Result<Self> {
        let directory = path.parent().expect("a record is in a directory").to_owned();
        let text = text.to_owned();
        run_blocking(move || {
            let mut temp = TempFile::create(&directory)?;
            temp.file.write_all(text.as_bytes())?;
            temp.file.sync_all()?;
            Ok(Self { temp, text })
        })
        .await
    }

    /// Atomically replaces the record at `path`. A crash leaves either the old record or the new one.
    pub(crate) fn commit(self, path: &Path) -> io::Result<()> {
        match self.temp.name.replace(path) {
            // In a sticky directory such as /tmp, a user can write to another user's file, but cannot replace it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => overwrite(path, &self.text),
            result => result,
        }
    }
}

/// Overwrites the file at `path` with a single write, so that a killed process doesn't leave a partial record.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let file = OpenOptions::new().write(true).custom_flags(open_flags()).open(path)?;
    let old_len = usize::try_from(file.metadata()?.len().min(MAX_SIZE)).expect("at most `MAX_SIZE`");
    let mut text = text.as_bytes().to_vec();
    // Pad with zeros to erase the rest of a longer, older record.
    text.resize(text.len().max(old_len), 0);
    file.write_all_at(&text, 0)
}

/// Flushes the record at `path` to disk, so that it survives a power failure.
pub(crate) async fn sync(path: &Path) {
    let path = path.to_owned();
    let sync = run_blocking(move || {
        File::open(&path)?.sync_all()?;
        File::open(path.parent().expect("a record is in a directory"))?.sync_all()
    });
    // The record is already visible to every client, and some file systems return an error if they don't need syncing.
    if let Err(error) = sync.await {
        tracing::debug!(%error, "cannot sync the run history to disk; it may not survive a power failure");
    }
}

/// Runs blocking disk I/O on a new thread, so that it doesn't block the caller's. Runs are rare enough to afford a
/// thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    thread::Builder::new().name("lock-file-record".to_owned()).spawn(move || drop(sender.send(work())))?;
    receiver.await.unwrap_or_else(|_| Err(io::Error::other("the thread that writes the record panicked")))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_record_that_cannot_be_replaced_is_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup.run");
        assert_eq!(read(&path).unwrap(), None);
        fs::write(&path, "").unwrap();
        for text in ["run 1\n", "run 0002\nby web-2\n", "run 3\n", ""] {
            overwrite(&path, text).unwrap();
            assert_eq!(read(&path).unwrap().as_deref(), Some(text));
        }
    }
}
