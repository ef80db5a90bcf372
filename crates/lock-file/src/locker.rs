//! The locker that users call.

use std::path::{Path, PathBuf};

use lock_core::{
    __private::already_held, Error, ErrorKind, Key, LockGuard, Locker, Options, Result, inspect::Capabilities,
};

use crate::{
    store::FileBackend,
    sys::{delegation::Principal, lock_file::Mode},
};

/// A locker for processes on one machine, which uses `flock` on files in a shared directory. It is cheap to clone.
///
/// All lockers that open the same directory share the same locks, whether they are clones, separate lockers in one
/// process, or in different processes.
///
/// It dereferences to [`Locker`], which has the async methods such as `lock`, `try_lock`, `lock_timeout` and `close`.
///
/// # Semaphores
///
/// A semaphore gives a caller the lowest free permit. If there are no more callers than permits, every caller gets one
/// immediately.
///
/// # Readers
///
/// Each reader of a key makes the next one slower, so the practical limit is about 1,000 readers.
///
/// **In one rare case, a reader's fencing token relies on the clock.** Readers take turns to store their tokens, and a
/// reader doesn't wait more than 2 ms for one that is paused. If the clock then moves backward, the next writer's token
/// can be too small.
///
/// # Listing holders
///
/// **On Linux, `holder` and `holders` ask the kernel**, so a crashed holder is never shown. They change nothing, and
/// don't disturb other clients. The process ID is valid for the caller, even if the holder runs in a container. If the
/// caller can't see that process, the ID is 0. `lockctl` verifies the ID in the same way.
///
/// **Not every holder can be shown.** Locks of `flock(1)` are read from `/proc/locks`, which in a container only lists
/// that container's locks. On systems other than Linux, readers are not shown, and a writer is shown as long as a
/// process with its ID exists.
///
/// # Examples
///
/// ```
/// use lock_file::FileLocker;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> anyhow::Result<()> {
/// # let directory = tempfile::tempdir()?;
/// # let directory = directory.path();
/// let locks = FileLocker::open(directory)?; // such as "/run/lock/billing"
/// let guard = locks.lock("orders/42").await?;
///
/// let another = FileLocker::open(directory)?; // as another process would
/// assert!(another.holder("orders/42").await?.is_some());
/// guard.release().await?;
/// let _guard = another.try_lock("orders/42").await?;
/// # Ok(()) }
/// ```
#[doc(alias("flock", "lockfile"))]
#[derive(Clone, Debug)]
pub struct FileLocker(Locker<FileBackend>);

impl FileLocker {
    /// What this backend supports and guarantees.
    pub const CAPABILITIES: Capabilities = crate::store::CAPABILITIES;

    /// Creates a locker that stores its lock files in `directory`, and creates the directory if it is missing.
    ///
    /// Use the directory only for locks, and give access only to users who are allowed to acquire them. Lock files
    /// inherit the directory's permissions, and a new directory gets its permissions from the umask. To share locks
    /// with other users, create the directory beforehand and give them write permission.
    ///
    /// # Errors
    ///
    /// - [`UnsafeConfig`](lock_core::ErrorKind::UnsafeConfig): the directory is on a file system that other machines
    ///   may use, such as NFS, where mutual exclusion is not guaranteed.
    /// - [`Auth`](lock_core::ErrorKind::Auth): this user is not allowed to create the directory.
    /// - [`InvalidInput`](lock_core::ErrorKind::InvalidInput): the path is empty or is not a directory.
    pub fn open(directory: impl AsRef<Path>) -> Result<Self> {
        Self::open_with(directory, &Options::default())
    }

    /// Like [`open`](Self::open), but with options.
    ///
    /// The [name](Options::with_name) and [reason](Options::with_reason) describe this
    /// locker to operators. The name defaults to that of the executable. An [inspect-only](Options::with_inspect_only)
    /// locker doesn't create the directory. Without the [recovery pause](Options::with_recovery_pause), a waiter
    /// doesn't give the holder of a deleted file time to stop. The other options have no effect, because file locks
    /// have no lease.
    ///
    /// # Errors
    ///
    /// Those of [`open`](Self::open). An inspect-only locker accepts any file system, but fails with
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if the directory does not exist.
    ///
    /// [`Unsupported`](lock_core::ErrorKind::Unsupported): the options have a [prefix](Options::with_prefix) other than
    /// the default, or a [maximum hold time](Options::with_max_hold).
    pub fn open_with(directory: impl AsRef<Path>, options: &Options) -> Result<Self> {
        if options.max_hold().is_some() {
            let message = "file locks do not support a maximum hold time; remove `max_hold` from the options, or \
                           use a backend with servers";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        // Using the prefix would separate this locker from running clients that ignore it.
        if options.prefix() != Options::default().prefix() {
            let message = "file locks do not support a prefix; remove it from the options, and give each \
                           application its own directory";
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        Ok(Self(Locker::new(FileBackend::new(directory.as_ref(), options, None)?)))
    }

    /// Like [`open`](Self::open), but acquires locks on behalf of another process. Lock files record that process as
    /// the holder, and a lock that isn't released lasts until both processes have exited.
    ///
    /// # Errors
    ///
    /// Same as [`open`](Self::open). An acquire fails, and holds nothing, if it cannot share the lock with the other
    /// process.
    // This is only for lockctl, and may change in any version.
    #[doc(hidden)]
    pub fn open_for(principal: Principal, directory: impl AsRef<Path>) -> Result<Self> {
        let options = principal.options.clone();
        Ok(Self(Locker::new(FileBackend::new(directory.as_ref(), &options, Some(principal))?)))
    }

    /// The synchronous version of [`try_lock`](Locker::try_lock). It never waits for a holder, so you can also call it
    /// from async code.
    ///
    /// # Errors
    ///
    /// - [`Busy`](lock_core::ErrorKind::Busy): the key is held.
    /// - [`InvalidInput`](lock_core::ErrorKind::InvalidInput): `key` is empty or too long (see [`Key`]).
    /// - [`Closed`](lock_core::ErrorKind::Closed): [`close`](Locker::close) was called.
    /// - [`Auth`](lock_core::ErrorKind::Auth): this user cannot write to the directory or to the key's lock file.
    /// - [`Unavailable`](lock_core::ErrorKind::Unavailable): the disk is full, or too many files are open.
    /// - [`UnsafeConfig`](lock_core::ErrorKind::UnsafeConfig): the key's path exists but is not a lock file.
    pub fn try_lock_now(&self, key: &str) -> Result<LockGuard> {
        self.backend().try_now(&Key::new(key)?, Mode::Exclusive)?.ok_or_else(|| already_held(key))
    }

    /// The synchronous version of [`try_lock_shared`](Locker::try_lock_shared). It never waits for a holder, so you can
    /// also call it from async code.
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_now`](Self::try_lock_now).
    pub fn try_lock_shared_now(&self, key: &str) -> Result<LockGuard> {
        self.backend().try_now(&Key::new(key)?, Mode::Shared)?.ok_or_else(|| already_held(key))
    }

    /// Returns the path of the lock file for `key`. You can use `lslocks` or `fuser` to see which process has locked
    /// it. Clients remove the files of unused keys, so the file may not exist.
    ///
    /// Never delete a lock file that may be in use, because the next client would lock a new file while the old one is
    /// still locked.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput): `key` is empty or too long (see [`Key`]).
    pub fn path(&self, key: &str) -> Result<PathBuf> {
        Ok(self.backend().path_of(&Key::new(key)?))
    }
}

lock_core::deref_to_locker!(FileLocker, FileBackend, new);
