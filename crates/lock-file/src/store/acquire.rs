//! Acquires a key by locking its file and recording the holder.

use std::{borrow::Cow, process, sync::Arc};

use lock_core::{Error, ErrorKind, FencingToken, Key, LockGuard, Result, backend::BootInstant};

use crate::{
    error::{closed, io_error},
    protocol::{
        names,
        record::{Owner, State},
    },
    store::{
        Files, gate, readers,
        release::{CHECK_INTERVAL, FileHold},
    },
    sys::{
        lock_file::{LockFile, Mode},
        ofd_locks,
    },
};

/// How many times a file can be replaced between opening and locking it, before we assume that another program keeps
/// deleting it.
const MAX_REPLACEMENTS: usize = 100;

impl Files {
    /// Acquires `key` if it is free. Otherwise returns the open file, which the next attempt can pass as `open_file`.
    /// That file is reused unless it has been deleted or replaced.
    pub(super) fn try_acquire(
        &self,
        key: &Key,
        mode: Mode,
        open_file: Option<LockFile>,
    ) -> Result<Result<LockGuard, LockFile>> {
        if *self.closed.borrow() {
            return Err(closed());
        }
        if self.is_inspect_only {
            let message = "this locker cannot acquire locks, because it was created with `with_inspect_only`";
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        self.open_and_lock(key, mode, open_file).map_err(|error| error.with_key(key))
    }

    fn open_and_lock(
        &self,
        key: &Key,
        mode: Mode,
        mut open_file: Option<LockFile>,
    ) -> Result<Result<LockGuard, LockFile>> {
        let path = self.path_of(key);
        for _ in 0..MAX_REPLACEMENTS {
            let file = open_file.take().map_or_else(|| LockFile::open(&path), Ok)?;
            let must_yield = mode == Mode::Shared && gate::is_closed(&path)?;
            let locked = !must_yield && file.lock(mode)?;
            // This must be checked after locking. If the file has been deleted since it was opened, other clients lock
            // a new file, and a lock on this one doesn't exclude them.
            if !file.is_at_path().map_err(|error| io_error(error, &path))? {
                // A sweep empties a file before it removes it.
                if !file.file().metadata().is_ok_and(|file| file.len() == 0) {
                    self.deleted.insert(key.clone(), (), BootInstant::now().after(2 * CHECK_INTERVAL));
                }
                continue;
            }
            if !locked {
                return Ok(Err(file));
            }
            let token = self.record_holder(&file, key, mode).inspect_err(|_| file.unlock())?;
            self.directory_lock.refresh(&self.directory);
            if file.was_empty() {
                self.sweeper.on_new_file(&self.directory);
            }
            let hold = FileHold::new(key.clone(), token, file, mode, Arc::clone(&self.directory_lock));
            return Ok(Ok(LockGuard::new(Arc::new(hold))));
        }
        let message = format!(
            "{}: another process keeps deleting this lock file; find that process and stop it",
            path.display()
        );
        Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
    }

    fn record_holder(&self, file: &LockFile, key: &Key, mode: Mode) -> Result<FencingToken> {
        if let Some(principal) = &self.principal {
            file.share(principal)?;
        }
        let owner = self.owner();
        let long_key = names::has_shortened_name(file.path()).then_some(key);
        if mode == Mode::Shared {
            return readers::record_holder(file, &owner, long_key);
        }
        let token = file.record_holder(State::Held, &owner, long_key)?;
        ofd_locks::publish(file.file(), ofd_locks::WRITER);
        Ok(token)
    }

    fn owner(&self) -> Cow<'_, Owner> {
        if !self.is_own_pid || self.owner.identity.pid == process::id() {
            return Cow::Borrowed(&self.owner);
        }
        let mut identity = self.owner.identity.clone();
        identity.pid = process::id();
        Cow::Owned(Owner::new(identity))
    }
}
