//! The gate file, through which a waiting writer stops new readers.
//!
//! `flock` grants a shared lock whenever no writer holds the file, so overlapping readers would starve a writer. A
//! waiting writer therefore locks the gate, and readers check it first. Readers create the gate, so keys without
//! readers don't have one. The gate only affects who goes next, and mutual exclusion never depends on it.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use lock_core::Result;
use rustix::fs::{Timespec, Timestamps, UTIME_NOW, futimens};

use crate::{
    error::io_error,
    protocol::names::sibling,
    sys::lock_file::{LockFile, Mode},
};

/// How long readers respect a locked gate after its last modification. A waiting writer touches the gate at least once
/// per second, so this only expires if the writer is paused, for example by Ctrl-Z.
const EXPIRY: Duration = Duration::from_secs(5);

/// Returns whether a writer is waiting for `lock_file`. Creates the gate if it is missing.
pub(crate) fn is_closed(lock_file: &Path) -> Result<bool> {
    let gate = LockFile::open(&sibling(lock_file, "gate"))?;
    if gate.lock(Mode::Shared)? {
        gate.unlock();
        return Ok(false);
    }
    let modified = gate.file().metadata().and_then(|metadata| metadata.modified());
    let modified: SystemTime = modified.map_err(|error| io_error(error, gate.path()))?;
    Ok(modified.elapsed().unwrap_or_else(|ahead| ahead.duration()) < EXPIRY)
}

/// A waiting writer's handle to the gate. Dropping it opens the gate.
pub(crate) struct Gate {
    path: PathBuf,
    file: Option<LockFile>,
}

impl Gate {
    pub(crate) fn of(lock_file: &Path) -> Self {
        Self { path: sibling(lock_file, "gate"), file: None }
    }

    /// Stops new readers, if the key has ever had any. Call this after every failed attempt, because the gate may be
    /// new, or may have been locked by another client the last time.
    pub(crate) fn close(&mut self) -> Result<()> {
        if !self.file.as_ref().is_some_and(|gate| gate.is_at_path().unwrap_or(true)) {
            self.file = LockFile::open_existing(&self.path)?;
        }
        let Some(gate) = &self.file else { return Ok(()) };
        // This also keeps the gate closed if a paused writer has locked it. Only the owner of a file is allowed to set
        // a time other than "now".
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        futimens(gate.file(), &times).map_err(|error| io_error(error, &self.path))?;
        gate.lock(Mode::Exclusive).map(drop)
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        if let Some(gate) = &self.file {
            gate.unlock();
        }
    }
}
