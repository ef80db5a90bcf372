//! Removes the files of unused keys, so that a key per order doesn't fill the directory.
//!
//! A sweep locks a file before it removes it. Every client checks the path after it has locked a file, so one that had
//! already opened it starts again with a new file.
//!
//! The [`FLOOR`] file keeps the largest token of a removed file. The tokens of a new file start above it, so they keep
//! increasing whatever the clock does. A sweep locks the floor while it has a lock file locked, so that an attempt can
//! tell a sweep from a holder.

use std::{
    fs::{self, DirEntry},
    hash::{BuildHasher, RandomState},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use lock_core::Result;
use rustix::process::geteuid;

use crate::{
    error::io_error,
    protocol::names::{self, FLOOR, sibling},
    sys::lock_file::{LockFile, Mode},
};

/// How many lock files a sweep keeps. A directory with no more keys than this never loses a file.
const KEPT_FILES: usize = 128;

/// The least number of files that a locker creates between two sweeps.
const MIN_INTERVAL: usize = 64;

/// About how many files a sweep removes at most. It blocks its thread, which may be the one that renews leases.
const MAX_FILES: usize = 1024;

/// How long an attempt waits for a sweep to finish with one file, which normally takes microseconds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a sweep waits for the floor before it leaves the rest to the next sweep.
const SWEEP_TIMEOUT: Duration = Duration::from_millis(2);

pub(super) struct Sweeper {
    /// How many more new files it takes until the next sweep.
    due_in: AtomicUsize,
    /// How many files the last sweep saw and had to keep. The next one reads past them.
    kept: AtomicUsize,
}

impl Sweeper {
    /// Starts at a random point, so that processes which only create one file sweep too. Chance can cause long gaps
    /// between their sweeps, so the first interval is short.
    pub(super) fn new() -> Self {
        let due_in = 1 + RandomState::new().hash_one(()) as usize % (MIN_INTERVAL / 2);
        Self { due_in: due_in.into(), kept: 0.into() }
    }

    /// Counts a new file, and sweeps `directory` if that is due.
    pub(super) fn on_new_file(&self, directory: &Path) {
        if self.due_in.fetch_update(Relaxed, Relaxed, |count| count.checked_sub(1)) != Ok(1) {
            return;
        }
        match sweep(directory, self.kept.load(Relaxed) + MAX_FILES) {
            Ok(Some(kept)) => self.kept.store(kept, Relaxed),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot remove unused lock files, so the directory will keep growing")
            }
        }
        // Every sweep reads the held locks and run histories again, so many of those make sweeps rarer.
        // A key that has had readers has three files.
        let unusual = self.kept.load(Relaxed).saturating_sub(3 * KEPT_FILES);
        self.due_in.store((unusual / 2).clamp(MIN_INTERVAL, MAX_FILES / 2), Relaxed);
    }
}

/// Waits until a sweep has unlocked the file that it is removing. Returns `false` if `directory` was never swept.
pub(super) fn wait_for_removal(directory: &Path) -> bool {
    let Ok(Some(floor)) = LockFile::open_to_read(&directory.join(FLOOR)) else { return false };
    let _ = floor.lock_within(Mode::Shared, ATTEMPT_TIMEOUT);
    floor.unlock();
    true
}

/// Removes the least recently used lock files among the first `limit` files of any kind. Returns how many of those
/// remain, or `None` if it gave up because the floor was busy.
fn sweep(directory: &Path, limit: usize) -> Result<Option<usize>> {
    let entries = fs::read_dir(directory).and_then(|entries| entries.take(limit).collect());
    let mut entries: Vec<DirEntry> = entries.map_err(|error| io_error(error, directory))?;
    let mut kept = entries.len();
    entries.retain(|entry| entry.file_name().to_str().and_then(names::key_of).is_some());
    // In a sticky directory, other users have to remove their own files.
    let metadata = fs::metadata(directory).map_err(|error| io_error(error, directory))?;
    let user = geteuid().as_raw();
    if metadata.mode() & 0o1000 != 0 && ![0, metadata.uid()].contains(&user) {
        entries.retain(|entry| entry.metadata().is_ok_and(|file| file.uid() == user));
    }
    if entries.len() <= KEPT_FILES {
        return Ok(Some(kept));
    }
    // `flock(1)` doesn't check the path after it has locked a file, so a removal could race with it. It is used with
    // names that people have chosen, and those are kept in preference to names that contain an ID.
    let has_id = |entry: &DirEntry| {
        entry.file_name().as_encoded_bytes().iter().filter(|byte| byte.is_ascii_digit()).count() > 2
    };
    entries
        .sort_by_cached_key(|entry| (!has_id(entry), entry.metadata().and_then(|file| file.modified()).ok()));
    let floor = LockFile::open(&directory.join(FLOOR))?;
    for entry in &entries[..entries.len() - KEPT_FILES] {
        // A file that this user can't open is left to its owner.
        let Ok(Some(file)) = LockFile::open_existing(&entry.path()) else { continue };
        if !floor.lock_within(Mode::Exclusive, SWEEP_TIMEOUT)? {
            return Ok(None);
        }
        let removed = remove_if_free(&file, &floor);
        file.unlock();
        floor.unlock();
        kept = kept.saturating_sub(removed?);
    }
    Ok(Some(kept))
}

/// Returns how many files were removed with `file`, including itself. Its run history stays.
fn remove_if_free(file: &LockFile, floor: &LockFile) -> Result<usize> {
    // A file without a token belongs to another program, or to a client that is about to lock it. A damaged
    // token could use up the tokens of all new files.
    if !file.last_token().is_ok_and(|token| (1..1 << 62).contains(&token))
        || !file.lock(Mode::Exclusive)?
        || !file.is_at_path().unwrap_or(false)
    {
        return Ok(0);
    }
    floor.raise_token(file.last_token()?)?;
    // This tells a waiter that the file had no holder.
    file.file().set_len(0).map_err(|error| io_error(error, file.path()))?;
    let siblings = ["readers", "gate"].map(|extension| fs::remove_file(sibling(file.path(), extension)));
    fs::remove_file(file.path()).map_err(|error| io_error(error, file.path()))?;
    Ok(1 + siblings.iter().flatten().count())
}
