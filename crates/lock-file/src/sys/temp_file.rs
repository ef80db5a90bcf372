//! A file that is being made: complete, and with the right mode, before other clients find the file.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU64, Ordering},
};

use rustix::fs::OFlags;

pub(crate) struct Draft {
    pub(crate) file: File,
    pub(crate) name: DraftName,
}

pub(crate) struct DraftName(PathBuf);

impl Draft {
    /// Makes an empty file in `directory`.
    ///
    /// The file has the rights of the directory, whatever the umask: a user who may make files there may take locks.
    pub(crate) fn make(directory: &Path) -> io::Result<Self> {
        static MADE: AtomicU64 = AtomicU64::new(0);

        let rights = fs::metadata(directory)?.mode() & 0o666;
        loop {
            let number = MADE.fetch_add(1, Ordering::Relaxed);
            let path = directory.join(format!("~{}.{number}", process::id()));
            let made =
                OpenOptions::new().read(true).write(true).create_new(true).custom_flags(flags()).open(&path);
            match made {
                // Left behind by a crash, or in use by a process of another container, where ids are the same.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => {
                    let draft = Self { file: made?, name: DraftName(path) };
                    draft.file.set_permissions(Permissions::from_mode(rights))?;
                    return Ok(draft);
                }
            }
        }
    }
}

impl DraftName {
    /// Gives the file a further name, unless another file has that.
    pub(crate) fn link(&self, path: &Path) -> io::Result<()> {
        fs::hard_link(&self.0, path)
    }

    /// Gives the file the name `path`, in place of the file that has the name.
    pub(crate) fn replace(mut self, path: &Path) -> io::Result<()> {
        fs::rename(&self.0, path)?;
        // The old name may be that of another draft by now, which the drop must leave alone.
        self.0 = PathBuf::new();
        Ok(())
    }
}

impl Drop for DraftName {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns the flags for opening files. Links are not followed, since others may write in the directory. A pipe or
/// device in place of the file does not block the caller.
pub(crate) fn flags() -> i32 {
    (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32
}
