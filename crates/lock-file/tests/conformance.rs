//! The suite that every backend passes.

use std::{
    fs::{self, File},
    process::ExitCode,
};

use anyhow::Result;
use lock_conformance::Fixture;
use lock_core::{AnyLocker, Key, Options, inspect::Capabilities};
use lock_file::FileLocker;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use tempfile::TempDir;

struct FileFixture(TempDir);

impl Fixture for FileFixture {
    const NAME: &'static str = "file";
    const CAPABILITIES: Capabilities = FileLocker::CAPABILITIES;
    const LISTS_HOLDERS: bool = true;

    async fn start() -> Result<Self> {
        // At-most-once runs need a disk, and /tmp may be a tmpfs.
        Ok(Self(tempfile::tempdir_in("/var/tmp")?))
    }

    /// Checks whether the file is locked by trying to lock it, because the kernel's lock table changes while it is
    /// read. No test calls this while other clients may be acquiring the key.
    async fn traces(&self, key: &Key) -> Result<usize> {
        let Ok(file) = File::open(FileLocker::open(self.0.path())?.path(key.as_str())?) else { return Ok(0) };
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(0),
            Err(Errno::WOULDBLOCK) => Ok(1),
            Err(error) => Err(error.into()),
        }
    }

    async fn lose_data(&self, key: &Key) -> Result<()> {
        Ok(fs::remove_file(FileLocker::open(self.0.path())?.path(key.as_str())?)?)
    }

    fn address(&self) -> Option<String> {
        self.0.path().to_str().map(str::to_owned)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        Ok(FileLocker::open_with(address, options)?.into())
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<FileFixture>()
}
