//! Shared locks: their tokens, the gate, and other users of `flock`.

use std::{fs::File, path::PathBuf, time::SystemTime};

use lock_conformance::eventually;
use lock_file::{LockGuard, OptionalExt, Permit};
use rustix::fs::{FlockOperation, flock};
use test_cluster::scaled;

use super::*;

/// Locks a file like `flock(1)` does.
pub(crate) fn flocked(path: PathBuf, operation: FlockOperation) -> Option<Flocked> {
    let file = File::options().append(true).create(true).open(path).unwrap();
    flock(&file, operation).ok().map(|()| Flocked(file))
}

pub(crate) struct Flocked(File);

impl Drop for Flocked {
    /// A child that another test is starting may have a copy of the descriptor.
    fn drop(&mut self) {
        flock(&self.0, FlockOperation::Unlock).unwrap();
    }
}

fn read(locks: &FileLocker) -> Option<LockGuard> {
    locks.try_lock_shared_now(KEY).optional().unwrap()
}

#[test]
fn tokens_increase_while_the_clock_is_behind() {
    let (_directory, locks) = locks();
    let mut last: u64 = 9_000_000_000_000_000;
    fs::write(locks.path(KEY).unwrap(), format!("lock-file 1\ntoken {last:019}\nfree\n")).unwrap();
    for _ in 0..2 {
        let readers: [u64; 2] =
            [read(&locks), read(&locks)].map(|guard| guard.unwrap().fencing_token().get());
        let writer: u64 = locks.try_lock_now(KEY).unwrap().fencing_token().get();
        assert!(
            readers.iter().all(|reader| last < *reader && *reader < writer),
            "{last}, {readers:?}, {writer}"
        );
        last = writer;
    }
}

#[test]
fn readers_exclude_only_exclusive_flocks() {
    let (_directory, locks) = locks();
    let path = || locks.path(KEY).unwrap();
    let reader = read(&locks).unwrap();
    assert!(flocked(path(), FlockOperation::NonBlockingLockExclusive).is_none());
    assert!(flocked(path(), FlockOperation::NonBlockingLockShared).is_some());
    drop(reader);
    let _writer: Flocked = flocked(path(), FlockOperation::NonBlockingLockExclusive).unwrap();
    assert!(read(&locks).is_none());
}

#[test]
fn a_paused_reader_does_not_block_other_readers() {
    let (_directory, locks) = locks();
    let writer = locks.try_lock_now(KEY).unwrap().fencing_token();
    let records: PathBuf = locks.path(KEY).unwrap().with_extension("readers");
    let _paused: Flocked = flocked(records, FlockOperation::NonBlockingLockExclusive).unwrap();
    assert!(read(&locks).unwrap().fencing_token() > writer);
}

#[tokio::test]
async fn only_a_running_writer_stops_readers() {
    let (_directory, locks) = locks();
    let first = read(&locks).unwrap();
    let gate: PathBuf = locks.path(KEY).unwrap().with_extension("gate");
    let paused: Flocked = flocked(gate, FlockOperation::NonBlockingLockExclusive).unwrap();
    paused.0.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
    assert!(read(&locks).is_some(), "the writer has not touched the gate for a minute");

    let writer = wait(&locks, KEY);
    let is_busy = || async { read(&locks).map_or(Ok(()), |_| Err("a reader got the lock")) };
    eventually("a closed gate", scaled(Duration::from_secs(20)), is_busy).await;
    drop(first);
    served(writer).await.release().await.unwrap();
}

#[test]
fn a_key_of_one_dot_can_be_shared() {
    let (_directory, locks) = locks();
    drop(locks.try_lock_shared_now(".").unwrap());
}

/// Callers must scan in this order, so that N callers always fit into N permits.
#[tokio::test]
async fn the_first_free_permit_is_acquired() {
    let (_directory, locks) = locks();
    let permits = lock_file::AnyLocker::from(locks).permits("gpu", 8);
    let mut held: Vec<Permit> = Vec::new();
    for index in 0..8 {
        held.push(permits.try_acquire().await.unwrap());
        assert_eq!(held[index].slot(), index);
    }
}
