//! The guarantees that the conformance suite doesn't cover, such as those about killed processes and lock files.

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
mod sweep;

const KEY: &str = "orders/42";

/// Creates a temporary directory and a locker that uses it.
fn locks() -> (TempDir, FileLocker) {
    let directory = tempdir().unwrap();
    let locks = FileLocker::open(directory.path()).unwrap();
    (directory, locks)
}
