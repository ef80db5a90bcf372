//! The file beside a lock file that keeps the record of the last run.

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
    error::failure,
    protocol::names::beside,
    sys::temp_file::{Draft, flags},
};

/// More than the longest record.
const SIZE: u64 = 4096;

/// Returns the path of the record for the key of `lock_file`.
///
/// No other key has a file of that name: lock files have another ending, and before the ending their names differ.
pub(crate) fn path_beside(lock_file: &Path) -> PathBuf {
    beside(lock_file, "run")
}

pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    let opened = OpenOptions::new().read(true).custom_flags(flags()).open(path);
    let read = opened.and_then(|file| {
        let mut found = Vec::new();
        file.take(SIZE).read_to_end(&mut found)?;
        Ok(found)
    });
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => {
            let found = read.map_err(|error| failure(error, path))?;
            Ok(Some(String::from_utf8_lossy(&found).trim_end_matches('\0').to_owned()))
        }
    }
}

/// A record that is on the disk, and not in place yet.
pub(crate) struct NewRecord {
    draft: Draft,
    text: String,
}

impl NewRecord {
    /// Writes `text` aside, for the record at `path`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the record stays as it is.
    pub(crate) async fn write(path: &Path, text: &str) -> io::Result<Self> {
        let directory = path.parent().expect("a record is in a directory").to_owned();
        let text = text.to_owned();
        on_a_thread(move || {
            let mut draft = Draft::make(&directory)?;
            draft.file.write_all(text.as_bytes())?;
            draft.file.sync_all()?;
            Ok(Self { draft, text })
        })
        .await
    }

    /// Puts the record in place, in a single step. A crash leaves either the old record or the new record.
    pub(crate) fn put(self, path: &Path) -> io::Result<()> {
        match self.draft.name.replace(path) {
            // In a directory such as /tmp, users may write to the files of others but not replace them.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => overwrite(path, &self.text),
            replaced => replaced,
        }
    }
}

/// Writes `text` into the file at `path`, by a single write, so that a process that is killed leaves no half record.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let file = OpenOptions::new().write(true).custom_flags(flags()).open(path)?;
    let longest = usize::try_from(file.metadata()?.len().min(SIZE)).expect("it is small");
    let mut text = text.as_bytes().to_vec();
    // Covers the rest of a longer old record.
    text.resize(text.len().max(longest), 0);
    file.write_all_at(&text, 0)
}

/// Has the record at `path` outlast a power failure from now on.
pub(crate) async fn sync(path: &Path) {
    let path = path.to_owned();
    let synced = on_a_thread(move || {
        File::open(&path)?.sync_all()?;
        File::open(path.parent().expect("a record is in a directory"))?.sync_all()
    });
    // Every client finds the record already. Some file systems have nothing to wait for, and say so by an error.
    if let Err(error) = synced.await {
        tracing::debug!(%error, "cannot sync the run history to disk; it may not survive a power failure");
    }
}

/// Does what waits for a disk on a thread of its own, so that the caller's thread can do something else meanwhile. Runs
/// are rare enough for that.
async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (tell, told) = oneshot::channel();
    thread::Builder::new().name("lock-file-record".to_owned()).spawn(move || drop(tell.send(work())))?;
    told.await.unwrap_or_else(|_| Err(io::Error::other("the thread that writes the record panicked")))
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
