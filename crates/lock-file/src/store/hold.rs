//! A lock that is held, until its release.

use std::{sync::Arc, time::Duration};

use lock_core::{
    Error, ErrorKind, FencingToken, Key, LossReason, Result,
    backend::{BootInstant, BoxFuture, Hold, Release, Validity},
};

use crate::{
    error::failure,
    store::run_history::{self, NewRecord},
    sys::{
        lock_file::{LockFile, Mode},
        ofd_locks,
    },
};

/// A locked file. The hold has no lease: the kernel keeps the lock as long as the process lives, whatever the process
/// does.
///
/// The hold is lost only if somebody deletes the file, since others then lock another file. `verify` and `release`
/// check that.
pub(crate) struct FileHold {
    key: Key,
    token: FencingToken,
    file: LockFile,
    mode: Mode,
    validity: Validity,
}

impl FileHold {
    pub(crate) fn new(key: Key, token: FencingToken, file: LockFile, mode: Mode) -> Self {
        Self { key, token, file, mode, validity: Validity::until(BootInstant::NEVER) }
    }

    /// Fails if the file is not `in_place`, or if an earlier check found that.
    fn check(&self, in_place: bool) -> Result<()> {
        if in_place && self.validity.is_valid() {
            return Ok(());
        }
        self.validity.end(LossReason::FileReplaced);
        let message = format!(
            "{}: lock lost: the lock file was deleted or replaced, so another process may have held the \
             lock at the same time; never delete a lock file that is in use",
            self.file.path().display()
        );
        Err(Error::new(ErrorKind::Lost, message).with_key(&self.key))
    }

    /// Fails if the file is not in place.
    fn look(&self) -> Result<()> {
        let looked = self.file.is_in_place();
        self.check(looked.map_err(|error| failure(error, self.file.path()).with_key(&self.key))?)
    }
}

impl Hold for FileHold {
    fn key(&self) -> &Key {
        &self.key
    }

    fn fencing_token(&self) -> FencingToken {
        self.token
    }

    fn is_shared(&self) -> bool {
        self.mode == Mode::Shared
    }

    fn remaining(&self) -> Duration {
        self.validity.remaining()
    }

    fn loss(&self) -> Option<LossReason> {
        self.validity.reason()
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.validity.ended())
    }

    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.look() })
    }

    fn write_record<'a>(&'a self, text: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let path = run_history::path_beside(self.file.path());
            let fail = |error| failure(error, &path).with_key(&self.key);
            // A deleted directory is a loss too, and not an error of the disk.
            let look = || self.look().map_err(Error::without_effect);
            look()?;
            let record = NewRecord::write(&path, text).await.map_err(fail)?;
            // There is no await between the look and the replacement, so a caller that gives up replaces nothing once
            // the next holder is there.
            look()?;
            record.put(&path).map_err(fail)?;
            run_history::sync(&path).await;
            Ok(())
        })
    }

    fn release(self: Arc<Self>) -> Release {
        // The guard has the only reference, so the file is unlocked and closed when this method returns. If the path
        // cannot be checked any more, nothing shows that the hold was lost.
        Release::Done(self.check(self.file.is_in_place().unwrap_or(true)))
    }

    fn abandon(self: Arc<Self>) {}
}

impl Drop for FileHold {
    fn drop(&mut self) {
        // The file is unlocked here, and closed after that, with the field. So a waiter that is told of the close finds
        // the key free.
        if self.mode == Mode::Exclusive {
            self.file.sign_off();
        }
        ofd_locks::clear(self.file.file());
        self.file.unlock();
    }
}
