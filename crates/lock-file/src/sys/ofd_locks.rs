//! Marks, which show that a lock file is held without anyone having to try its lock.
//!
//! Trying the lock would make a concurrent `try_lock` fail, and `/proc/locks` hides the locks of other containers. A
//! holder therefore also takes an open file description lock (`F_OFD_SETLK`) on two bytes of the file. Linux keeps it
//! apart from `flock`, removes both together if the holder dies, and lets any process query it.
//!
//! Slot N is the bytes 2N and 2N + 1. A writer uses slot 0, and each reader has a slot of its own. The first byte
//! reserves the slot, and the second shows that the holder has written its record. Marks are only for listing locks, so
//! a failure to set one is ignored. They are all read locks, so they can't block a client on a file system that
//! implements `flock` with byte ranges.

use std::{
    fs::File,
    hash::{BuildHasher, RandomState},
    ops::Range,
};

/// The slot of an exclusive lock.
pub(crate) const WRITER: u32 = 0;

/// The number of slots is two to this power.
const SLOT_BITS: u32 = 24;

pub(crate) struct Mark {
    pub(crate) slot: u32,
    pub(crate) has_record: bool,
}

/// Reserves a slot for a reader. The search starts with the first few slots, so that the file of records stays small.
pub(crate) fn reserve(file: &File) -> Option<u32> {
    let random = RandomState::new();
    for attempt in 0..2 * SLOT_BITS {
        let slot: u32 = 1 + random.hash_one(attempt) as u32 % (1 << (attempt / 2));
        let first: Range<u32> = 2 * slot..2 * slot + 1;
        system::lock(file, first.clone())?;
        // Of two readers that try the same slot, at least one sees the other.
        if system::find(file, first).is_none() {
            return Some(slot);
        }
        clear(file);
    }
    None
}

/// Shows that the holder in `slot` has written its record.
pub(crate) fn publish(file: &File, slot: u32) {
    let _ = system::lock(file, 2 * slot..2 * slot + 2);
}

/// Removes the mark that was set through `file`, even if another process has a copy of the descriptor.
pub(crate) fn clear(file: &File) {
    let _ = system::unlock(file, 0..2 << SLOT_BITS);
}

/// Returns whether `file` has a holder that has set a mark.
pub(crate) fn is_marked(file: &File) -> bool {
    system::find(file, 0..2 << SLOT_BITS).is_some()
}

/// Returns the marks of all holders of `file`.
pub(crate) fn list(file: &File) -> Vec<Mark> {
    let mut marks: Vec<Mark> = Vec::new();
    let mut unsearched: Vec<Range<u32>> = Vec::new();
    unsearched.push(0..1 << SLOT_BITS);
    // The kernel returns any one lock in the range, so the slots on both sides of it remain to be searched.
    while let Some(slots) = unsearched.pop() {
        if let Some(bytes) = system::find(file, 2 * slots.start..2 * slots.end)
            && bytes.start % 2 == 0
            && matches!(bytes.len(), 1 | 2)
        {
            let slot: u32 = bytes.start / 2;
            marks.push(Mark { slot, has_record: bytes.len() == 2 });
            unsearched
                .extend([slots.start..slot, slot + 1..slots.end].into_iter().filter(|rest| !rest.is_empty()));
        }
    }
    marks
}

#[cfg(any(target_os = "linux", target_os = "android"))]
mod system {
    use std::{fs::File, ops::Range};

    use nix::{
        fcntl::{FcntlArg, fcntl},
        libc::{F_RDLCK, F_UNLCK, F_WRLCK, SEEK_SET, c_int, flock},
    };

    fn request(kind: c_int, bytes: Range<u32>) -> flock {
        let (l_start, l_len) = (bytes.start as _, bytes.len() as _);
        flock { l_type: kind as _, l_whence: SEEK_SET as _, l_start, l_len, l_pid: 0 }
    }

    pub(crate) fn lock(file: &File, bytes: Range<u32>) -> Option<()> {
        fcntl(file, FcntlArg::F_OFD_SETLK(&request(F_RDLCK, bytes))).ok().map(drop)
    }

    pub(crate) fn unlock(file: &File, bytes: Range<u32>) -> Option<()> {
        fcntl(file, FcntlArg::F_OFD_SETLK(&request(F_UNLCK, bytes))).ok().map(drop)
    }

    /// Returns the range of a lock that overlaps `bytes` and was set through another open file.
    pub(crate) fn find(file: &File, bytes: Range<u32>) -> Option<Range<u32>> {
        let mut found: flock = request(F_WRLCK, bytes);
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)).ok()?;
        let (start, len): (u32, u32) = (found.l_start.try_into().ok()?, found.l_len.try_into().ok()?);
        (c_int::from(found.l_type) != F_UNLCK).then_some(start..start.saturating_add(len))
    }
}

/// On other systems, byte-range locks conflict with `flock`.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
mod system {
    use std::{fs::File, ops::Range};

    pub(crate) fn lock(_: &File, _: Range<u32>) -> Option<()> {
        None
    }

    pub(crate) fn unlock(_: &File, _: Range<u32>) -> Option<()> {
        None
    }

    pub(crate) fn find(_: &File, _: Range<u32>) -> Option<Range<u32>> {
        None
    }
}
