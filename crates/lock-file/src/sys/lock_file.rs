//! Opens and locks a lock file, and detects when it has been deleted or replaced.

use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant, SystemTime},
};

use lock_core::{Error, ErrorKind, FencingToken, Key, Result};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use crate::{
    error::io_error,
    protocol::{
        names::FLOOR,
        record::{self, FormatError, Owner, State},
    },
    sys::{
        delegation::Principal,
        directory,
        temp_file::{TempFile, open_flags},
    },
};

/// An open lock file.
///
/// The lock belongs to the open file description, to which this is the process's only handle. It therefore excludes
/// other tasks as well as other processes, and is released when the last descriptor is closed. A program that the
/// holder spawns doesn't inherit the lock, because the descriptor is closed on exec.
pub(crate) struct LockFile {
    file: File,
    path: PathBuf,
    identity: FileId,
    mode: u32,
    /// Whether the file had no record when it was opened.
    was_empty: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
}

/// The device and inode numbers, which distinguish a file from its replacement at the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId(u64, u64);

impl FileId {
    fn of(metadata: &Metadata) -> Self {
        Self(metadata.dev(), metadata.ino())
    }

    fn is_at(self, path: &Path) -> io::Result<bool> {
        match fs::symlink_metadata(path) {
            Ok(metadata) => Ok(Self::of(&metadata) == self),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl LockFile {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let result = match open_read_write(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => create(path)?,
            result => result,
        };
        Self::new(result, path)
    }

    /// Like [`open`](Self::open), but returns `None` instead of creating the file.
    pub(crate) fn open_existing(path: &Path) -> Result<Option<Self>> {
        match open_read_write(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => Self::new(result, path).map(Some),
        }
    }

    /// Like [`open_existing`](Self::open_existing), but doesn't need write permission.
    pub(crate) fn open_to_read(path: &Path) -> Result<Option<Self>> {
        open_read_only(path)?.map(|file| Self::new(Ok(file), path)).transpose()
    }

    fn new(result: io::Result<File>, path: &Path) -> Result<Self> {
        let result = result.and_then(|file| Ok((file.metadata()?, file)));
        let (metadata, file) = result.map_err(|error| io_error(error, path))?;
        if !metadata.is_file() {
            return Err(format_error(path, FormatError::NotALockFile));
        }
        Ok(Self {
            file,
            path: path.to_owned(),
            identity: FileId::of(&metadata),
            mode: metadata.mode(),
            was_empty: metadata.len() == 0,
        })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn identity(&self) -> FileId {
        self.identity
    }

    pub(crate) fn was_empty(&self) -> bool {
        self.was_empty
    }

    /// Returns whether other clients still find this file at its path.
    pub(crate) fn is_at_path(&self) -> io::Result<bool> {
        self.identity.is_at(&self.path)
    }

    /// Locks the file unless that conflicts with another lock. Never waits.
    pub(crate) fn lock(&self, mode: Mode) -> Result<bool> {
        let operation = match mode {
            Mode::Exclusive => FlockOperation::NonBlockingLockExclusive,
            Mode::Shared => FlockOperation::NonBlockingLockShared,
        };
        match flock(&self.file, operation) {
            Ok(()) => Ok(true),
            Err(Errno::WOULDBLOCK) => Ok(false),
            Err(error) => Err(io_error(error, &self.path)),
        }
    }

    /// Like [`lock`](Self::lock), but blocks the thread for up to `timeout`. This is for locks that are held briefly.
    pub(crate) fn lock_within(&self, mode: Mode, timeout: Duration) -> Result<bool> {
        let start = Instant::now();
        loop {
            let is_last_attempt = start.elapsed() >= timeout;
            let is_locked = self.lock(mode)?;
            if is_locked || is_last_attempt {
                return Ok(is_locked);
            }
            thread::yield_now();
        }
    }

    /// Stores the next token together with its `owner`, and returns the token. The caller must hold the lock, and no
    /// other client may write the record concurrently.
    pub(crate) fn record_holder(
        &self,
        state: State,
        owner: &Owner,
        long_key: Option<&Key>,
    ) -> Result<FencingToken> {
        let since = SystemTime::now();
        let token = self.next_token(state, since)?;
        // An existing file may allow read-only access. Only the file's owner can revoke it, so every acquire tries to.
        let _ = deny_read_only_access(&self.file, self.mode);
        // No sync is needed. After a power failure there are no holders, and the clock is ahead of the lost token.
        let result = self.file.write_all_at(&record::write(token.get(), state, owner, since, long_key), 0);
        result.map_err(|error| io_error(error, &self.path))?;
        Ok(token)
    }

    /// Returns a token that is larger than those of all earlier locks that conflict with a lock in `state`.
    pub(crate) fn next_token(&self, state: State, now: SystemTime) -> Result<FencingToken> {
        let (mut last, is_read): (u64, bool) = self.read_token()?;
        if last == 0 {
            last = self.read_floor()?;
        }
        let may_repeat = state == State::Read && is_read;
        // The last token is missing if the directory was emptied, as at boot, or if a power failure lost the write. The
        // clock is still ahead of all earlier tokens, because they were derived from its earlier readings.
        let clock = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
        let token = clock.max(last + u64::from(!may_repeat));
        if i64::try_from(token).is_err() {
            let message = format!(
                "{}: the stored fencing token cannot be increased any further; delete the file",
                self.path.display()
            );
            return Err(Error::new(ErrorKind::Unexpected, message).without_effect());
        }
        Ok(FencingToken::new(token))
    }

    /// Returns the token in the record, or zero if there is none.
    pub(crate) fn last_token(&self) -> Result<u64> {
        Ok(self.read_token()?.0)
    }

    /// Returns the last token, and whether it was issued to a reader.
    fn read_token(&self) -> Result<(u64, bool)> {
        let mut buffer: [u8; 512] = [0; 512];
        let len: usize = self.file.read_at(&mut buffer, 0).map_err(|error| io_error(error, &self.path))?;
        let last: u64 = record::token(&buffer[..len]).map_err(|problem| format_error(&self.path, problem))?;
        Ok((last, record::is_read(&buffer[..len])))
    }

    /// Stores `token` without a holder, unless the file has a larger one. The caller must have locked the file.
    pub(crate) fn raise_token(&self, token: u64) -> Result<()> {
        if token <= self.last_token()? {
            return Ok(());
        }
        self.file.write_all_at(&record::of_token(token), 0).map_err(|error| io_error(error, &self.path))
    }

    /// Reads the floor of this file's directory until two reads agree, because a sweep may be overwriting it.
    fn read_floor(&self) -> Result<u64> {
        let Some(floor) = Self::open_to_read(&self.path.with_file_name(FLOOR))? else { return Ok(0) };
        loop {
            let token = floor.last_token()?;
            if token == floor.last_token()? {
                return Ok(token);
            }
        }
    }

    /// Sends a handle to the process on whose behalf the lock was acquired.
    pub(crate) fn share(&self, principal: &Principal) -> Result<()> {
        principal.share(&self.file).map_err(|error| {
            let message =
                format!("{}: cannot pass the lock to the process that requested it", self.path.display());
            Error::new(ErrorKind::Closed, message).with_source(error).without_effect()
        })
    }

    /// Marks the record as free. Only the holder that wrote the record may call this.
    pub(crate) fn record_release(&self) {
        // The record is for messages only, so a full disk is no reason to keep the lock.
        let _ = self.file.write_all_at(record::FREE, record::STATE_OFFSET);
    }

    /// Unlocks the file, even if a forked child also has the descriptor. Close the file after this call, because that
    /// is what notifies waiters.
    pub(crate) fn unlock(&self) {
        let result = flock(&self.file, FlockOperation::Unlock);
        debug_assert!(result.is_ok(), "an open file can be unlocked: {result:?}");
    }
}

/// Opens a file for listing its holders, if it exists. Closing a read-only file wakes no waiter.
pub(crate) fn open_read_only(path: &Path) -> Result<Option<File>> {
    match OpenOptions::new().read(true).custom_flags(open_flags()).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(|error| io_error(error, path)),
    }
}

/// Opens an existing file. This omits `O_CREAT`, with which Linux may deny opening another user's file in a
/// world-writable directory such as /run/lock.
fn open_read_write(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(open_flags()).open(path)
}

/// Creates the file, or opens it if another client has created it in the meantime.
///
/// Its permissions are set before it appears at `path`, because other users would be denied access until then.
fn create(path: &Path) -> Result<io::Result<File>> {
    // If the file was deleted, its directory may be gone too.
    let directory = directory::prepare(path.parent().expect("a lock file is in a directory"))?;
    Ok(TempFile::create(&directory).and_then(|TempFile { file, name }| {
        let mode = file.metadata()?.mode();
        if path.ends_with(FLOOR) {
            // Every client must be able to read the floor, also if the directory is only shared with it later. The
            // directory's users should be able to write it, even if root creates it.
            let _ = file.set_permissions(Permissions::from_mode(mode | 0o444));
            let directory = fs::metadata(&directory)?;
            let _ = fchown(&file, None, Some(directory.gid()));
            let _ = fchown(&file, Some(directory.uid()), None);
        } else {
            let _ = deny_read_only_access(&file, mode);
        }
        match name.link(path) {
            // Reopen it under its final name, which tools such as `lslocks` show. It may already have been deleted.
            Ok(()) => open_read_write(path).or(Ok(file)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => open_read_write(path),
            // A file system without hard links, as on a memory card, has no permissions either.
            Err(_) => OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .custom_flags(open_flags())
                .open(path),
        }
    }))
}

/// Removes read permission from users without write permission, because any user who can open a file can `flock` it.
fn deny_read_only_access(file: &File, mode: u32) -> io::Result<()> {
    let permissions = mode & 0o777;
    let writers = permissions & 0o222;
    let restricted = permissions & (writers | writers << 1);
    if restricted == permissions { Ok(()) } else { file.set_permissions(Permissions::from_mode(restricted)) }
}

fn format_error(path: &Path, problem: FormatError) -> Error {
    let advice = match problem {
        FormatError::NewerVersion => {
            "a newer version stores its locks here; upgrade this application, or use a different directory"
        }
        FormatError::NotALockFile => {
            "this is not a lock file, so it was left unchanged; use a directory that contains only locks"
        }
    };
    Error::new(ErrorKind::UnsafeConfig, format!("{}: {advice}", path.display())).without_effect()
}
