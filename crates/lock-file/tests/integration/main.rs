//! What the lock promises beside the suite: to processes that are killed or outlived, and about its directory.

use std::{fs, time::Duration};

use lock_conformance::{assert_rejected, do_run, served, soon, wait};
use lock_core::{Once, Run, RunGuard};
use lock_file::{ErrorKind, FileLocker};
use tempfile::{TempDir, tempdir};

#[cfg(target_os = "linux")]
mod admin;
mod files;
mod processes;
mod shared;

const KEY: &str = "orders/42";

/// A directory, and a locker for it.
fn locks() -> (TempDir, FileLocker) {
    let directory = tempdir().unwrap();
    let locks = FileLocker::open(directory.path()).unwrap();
    (directory, locks)
}
