//! Temporary files, which get their contents and permissions before other clients can see them.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU64, Ordering},
};

use rustix::fs::OFlags;

pub(crate) struct TempFile {
    pub(crate) file: File,
    pub(crate) name: TempPath,
}

/// The path of a temporary file. Dropping it unlinks the path.
pub(crate) struct TempPath(PathBuf);

impl TempFile {
    /// Creates an empty file in `directory`.
    ///
    /// It inherits the directory's permissions regardless of the umask, so that every user who can create files there
    /// can also acquire locks.
    pub(crate) fn create(directory: &Path) -> io::Result<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);

        let permissions = fs::metadata(directory)?.mode() & 0o666;
        loop {
            let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
            let path = directory.join(format!("~{}.{number}", process::id()));
            let result = OpenOptions::new()
                .read(true)
                .write(true)
                .create_new(true)
                .custom_flags(open_flags())
                .open(&path);
            match result {
                // A crash left this file behind, or a process with the same ID in another container is using it.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => {
                    let temp = Self { file: result?, name: TempPath(path) };
                    temp.file.set_permissions(Permissions::from_mode(permissions))?;
                    return Ok(temp);
                }
            }
        }
    }
}

impl TempPath {
    /// Creates a hard link to the file at `path`. Fails if that path exists.
    pub(crate) fn link(&self, path: &Path) -> io::Result<()> {
        fs::hard_link(&self.0, path)
    }

    /// Renames the file to `path`, replacing any existing file.
    pub(crate) fn replace(mut self, path: &Path) -> io::Result<()> {
        fs::rename(&self.0, path)?;
        // Another temporary file may have the old name by now, so `drop` must not delete it.
        self.0 = PathBuf::new();
        Ok(())
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns the flags for opening any file in the lock directory. Other users may be able to write there, so these don't
/// follow symbolic links, and don't block on a pipe or a device.
pub(crate) fn open_flags() -> i32 {
    (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32
}
