//! A lock file: opens and locks the file, and notices when another file has taken its path.

use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    time::SystemTime,
};

use lock_core::{Error, ErrorKind, FencingToken, Key, Result};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use crate::{
    error::failure,
    protocol::record::{self, Foreign, Owner, State},
    sys::{
        delegation::Principal,
        directory,
        temp_file::{Draft, flags},
    },
};

/// An open lock file.
///
/// The lock belongs to the open file, which has only this handle in the process. So the lock excludes tasks of the same
/// process as well as other processes, and ends when the last descriptor is closed. A program that the holder starts
/// does not get the lock: the descriptor is closed when the program begins.
pub(crate) struct LockFile {
    file: File,
    path: PathBuf,
    identity: FileId,
    mode: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
}

/// The device and the number of a file, which distinguish the file from another at the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId(u64, u64);

impl FileId {
    fn of(metadata: &Metadata) -> Self {
        Self(metadata.dev(), metadata.ino())
    }
}

impl LockFile {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let opened = match existing(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => make(path)?,
            opened => opened,
        };
        Self::new(opened, path)
    }

    /// Like [`open`](Self::open), but returns `None` instead of creating the file.
    pub(crate) fn open_existing(path: &Path) -> Result<Option<Self>> {
        match existing(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => Self::new(opened, path).map(Some),
        }
    }

    fn new(opened: io::Result<File>, path: &Path) -> Result<Self> {
        let opened = opened.and_then(|file| Ok((file.metadata()?, file)));
        let (metadata, file) = opened.map_err(|error| failure(error, path))?;
        if !metadata.is_file() {
            return Err(not_ours(path, Foreign::Other));
        }
        Ok(Self { file, path: path.to_owned(), identity: FileId::of(&metadata), mode: metadata.mode() })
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

    /// Returns whether other clients still find this file at its path.
    pub(crate) fn is_in_place(&self) -> io::Result<bool> {
        match fs::symlink_metadata(&self.path) {
            Ok(metadata) => Ok(FileId::of(&metadata) == self.identity),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Locks the file unless that conflicts with another lock. Never waits.
    pub(crate) fn lock(&self, mode: Mode) -> Result<bool> {
        let operation: FlockOperation = match mode {
            Mode::Exclusive => FlockOperation::NonBlockingLockExclusive,
            Mode::Shared => FlockOperation::NonBlockingLockShared,
        };
        match flock(&self.file, operation) {
            Ok(()) => Ok(true),
            Err(Errno::WOULDBLOCK) => Ok(false),
            Err(error) => Err(failure(error, &self.path)),
        }
    }

    /// Stores the next token together with its `owner`, and returns the token. The caller must hold the lock, and must
    /// be the only one to sign.
    pub(crate) fn sign(&self, state: State, owner: &Owner, long_key: Option<&Key>) -> Result<FencingToken> {
        let since: SystemTime = SystemTime::now();
        let token: FencingToken = self.next_token(state, since)?;
        // Earlier versions left that right. Only the owner of the file can take it, at the owner's next lock.
        let _ = shut_out_readers(&self.file, self.mode);
        // No sync: after a power failure there are no holders, and the clock is ahead of the lost token.
        let written = self.file.write_all_at(&record::write(token.get(), state, owner, since, long_key), 0);
        written.map_err(|error| failure(error, &self.path))?;
        Ok(token)
    }

    /// Returns a token that is larger than those of all earlier locks that conflict with a lock in `state`.
    pub(crate) fn next_token(&self, state: State, now: SystemTime) -> Result<FencingToken> {
        let mut found: [u8; 512] = [0; 512];
        let len: usize = self.file.read_at(&mut found, 0).map_err(|error| failure(error, &self.path))?;
        let last: u64 = record::token(&found[..len]).map_err(|foreign| not_ours(&self.path, foreign))?;
        let may_repeat: bool = state == State::Read && record::is_read(&found[..len]);
        // The last token may be missing: the directory may have been emptied, as at boot, or a power failure may have
        // lost what was written. The clock is still ahead of all earlier tokens, since they were counted from earlier
        // times of the clock.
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

    /// Gives a handle of the lock to the process for which it was taken.
    pub(crate) fn share(&self, principal: &Principal) -> Result<()> {
        principal.share(&self.file).map_err(|error| {
            let message =
                format!("{}: cannot pass the lock to the process that requested it", self.path.display());
            Error::new(ErrorKind::Closed, message).with_source(error).without_effect()
        })
    }

    /// Writes down that nobody holds the lock any more. Only for the holder that signed.
    pub(crate) fn sign_off(&self) {
        // The record is for messages only, so a full disk is no reason to keep the lock.
        let _ = self.file.write_all_at(record::FREE, record::STATE);
    }

    /// Unlocks the file, even if a forked child has the descriptor too. Waiters are told when the file is closed, so
    /// the file must be closed after this call.
    pub(crate) fn unlock(&self) {
        let unlocked = flock(&self.file, FlockOperation::Unlock);
        debug_assert!(unlocked.is_ok(), "an open file can be unlocked: {unlocked:?}");
    }
}

/// Opens a file for listing its holders, if it exists. Closing a read-only file wakes no waiter.
pub(crate) fn open_read_only(path: &Path) -> Result<Option<File>> {
    match OpenOptions::new().read(true).custom_flags(flags()).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some).map_err(|error| failure(error, path)),
    }
}

/// Opens a file that must exist. `O_CREAT` is left out: in a directory that everybody may write to, such as /run/lock,
/// Linux may refuse to open the file of another user with that flag.
fn existing(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(flags()).open(path)
}

/// Makes the file, or opens the file that another client has made meanwhile.
///
/// The file gets its rights before it appears at `path`, since other users would be refused until then.
fn make(path: &Path) -> Result<io::Result<File>> {
    // If somebody deleted the file, the directory may be gone too.
    let directory = directory::prepare(path.parent().expect("a lock file is in a directory"))?;
    Ok(Draft::make(&directory).and_then(|Draft { file, name }| {
        let _ = shut_out_readers(&file, file.metadata()?.mode());
        match name.link(path) {
            // Opened by its own name, which tools such as `lslocks` show. Somebody may have deleted the file already.
            Ok(()) => existing(path).or(Ok(file)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => existing(path),
            // A file system without links, as on a memory card, has no rights either.
            Err(_) => OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .custom_flags(flags())
                .open(path),
        }
    }))
}

/// Takes the right to read from users without the right to write: whoever may open a file may lock it by `flock`.
fn shut_out_readers(file: &File, mode: u32) -> io::Result<()> {
    let rights = mode & 0o777;
    let writers = rights & 0o222;
    let closed = rights & (writers | writers << 1);
    if closed == rights { Ok(()) } else { file.set_permissions(Permissions::from_mode(closed)) }
}

fn not_ours(path: &Path, foreign: Foreign) -> Error {
    let what = match foreign {
        Foreign::Later => {
            "a newer version stores its locks here; upgrade this application, or use a different directory"
        }
        Foreign::Other => {
            "this is not a lock file, so it was left unchanged; use a directory that contains only locks"
        }
    };
    Error::new(ErrorKind::UnsafeConfig, format!("{}: {what}", path.display())).without_effect()
}
