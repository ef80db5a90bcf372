//! A shard map in a file. Writers lock the file and rename a new one over it, so readers need no lock.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use lock_core::__private::read_small_file;

/// Replaces the file. Returns `false` if another writer is active, or if the content is no longer `expected`.
pub(super) fn replace(path: &Path, text: &str, expected: Option<&[u8]>) -> io::Result<bool> {
    // Renaming over a symbolic link would leave the real map unchanged.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    #[cfg(unix)]
    let _lock: Option<File> = match try_lock(path) {
        Ok(None) => return Ok(false),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        lock => lock?,
    };
    if let Some(expected) = expected
        && read_small_file(path)? != expected
    {
        return Ok(false);
    }
    // The name is unique because there is nothing to lock while the map is being created.
    let mut new = path.as_os_str().to_owned();
    new.push(format!(".{:08x}.new", rand::random::<u32>()));
    write_with_permissions_of(path, Path::new(&new), text)
        .and_then(|()| fs::rename(&new, path))
        .inspect_err(|_| drop(fs::remove_file(&new)))?;
    Ok(true)
}

#[cfg(unix)]
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{FlockOperation, flock};

    // NFS only locks a file that is open for writing, but a read-only file can be replaced too.
    let file = File::options().write(true).open(path).or_else(|_| File::open(path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
        locked => locked?,
    }
    let is_current = file.metadata()?.ino() == fs::metadata(path)?.ino();
    Ok(is_current.then_some(file))
}

/// Writes the file `new` with the owner and permissions of `old`, if that exists, because a map can contain passwords.
fn write_with_permissions_of(old: &Path, new: &Path, text: &str) -> io::Result<()> {
    let mut file = File::create(new)?;
    if let Ok(old) = fs::metadata(old) {
        #[cfg(unix)]
        {
            use std::os::unix::fs::{MetadataExt, fchown};
            // Only root can change the owner. Other users can still change the group to one that they belong to.
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()))
                .or_else(|_| fchown(&file, None, Some(old.gid())));
        }
        file.set_permissions(old.permissions())?;
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
