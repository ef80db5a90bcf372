//! The fencing tokens of readers, and the file that stores their records.

use std::{
    io,
    os::unix::fs::FileExt,
    path::Path,
    time::{Duration, SystemTime},
};

use lock_core::{FencingToken, Key, Result};

use crate::{
    error::io_error,
    protocol::{
        names::sibling,
        record::{self, Owner, State},
    },
    sys::{
        lock_file::{LockFile, Mode, open_read_only},
        ofd_locks::{self, Mark},
    },
};

/// How long a reader waits for another reader to store its token, which normally takes microseconds.
const RECORDS_LOCK_TIMEOUT: Duration = Duration::from_millis(2);

/// Returns the fencing token for a reader that has just locked `file`, and records the reader.
///
/// The token is stored in the lock file like a writer's, so the next writer gets a larger one whatever the clock does.
/// Readers lock the `.readers` file while they do so, or a slow reader could overwrite a larger token. A paused reader
/// must not block the others, so a reader that times out on that lock stores no token. The next writer's token is then
/// only larger because of the clock, unless a later reader stores one.
pub(crate) fn record_holder(file: &LockFile, owner: &Owner, long_key: Option<&Key>) -> Result<FencingToken> {
    let records = LockFile::open(&sibling(file.path(), "readers"))?;
    let token = if records.lock_within(Mode::Exclusive, RECORDS_LOCK_TIMEOUT)? {
        let result: Result<FencingToken> = file.record_holder(State::Read, owner, long_key);
        records.unlock();
        result?
    } else {
        unstored_token(file)?
    };
    if let Some(slot) = ofd_locks::reserve(file.file()) {
        let record: Vec<u8> = record::write(token.get(), State::Held, owner, SystemTime::now(), None);
        // If the disk is full, the reader is still counted.
        if records.file().write_all_at(&record, offset(slot)).is_ok() {
            ofd_locks::publish(file.file(), slot);
        }
    }
    Ok(token)
}

/// Reads the last token until two reads agree, because another reader may be overwriting it.
fn unstored_token(file: &LockFile) -> Result<FencingToken> {
    let now = SystemTime::now();
    loop {
        let token = file.next_token(State::Read, now)?;
        if token == file.next_token(State::Read, now)? {
            return Ok(token);
        }
    }
}

/// A reader of a lock file.
pub(crate) struct Reader {
    pub(crate) slot: u32,
    /// Its token and description, unless it hasn't stored them.
    pub(crate) record: Option<(u64, Owner)>,
}

/// Returns the readers that have set `marks` on `lock_file`, oldest first. Those without a record come last.
pub(crate) fn list(lock_file: &Path, marks: &[Mark]) -> Result<Vec<Reader>> {
    let path = sibling(lock_file, "readers");
    let records = open_read_only(&path)?;
    let mut readers: Vec<Reader> = Vec::new();
    for mark in marks {
        let mut reader = Reader { slot: mark.slot, record: None };
        if let Some(records) = records.as_ref().filter(|_| mark.has_record) {
            let mut record: [u8; record::SIZE] = [0; record::SIZE];
            let read: io::Result<usize> = records.read_at(&mut record, offset(mark.slot));
            let record: &[u8] = &record[..read.map_err(|error| io_error(error, &path))?];
            reader.record = record::token(record).ok().zip(record::owner(record));
        }
        readers.push(reader);
    }
    readers.sort_by_key(|Reader { record, .. }| {
        (record.is_none(), record.as_ref().map(|(token, owner)| (owner.identity.since, *token)))
    });
    Ok(readers)
}

fn offset(slot: u32) -> u64 {
    u64::from(slot - 1) * record::SIZE as u64
}
