//! Edits the snapshot that a server loads at its next start, to change the sequence number of a node's next child.

use std::{fs, ops::Range, path::Path};

use anyhow::{Context, Result, ensure};

/// The distance from the end of a node's path to its `cversion`, not counting the node's data. It covers the data
/// length, the ACL ID, four 64-bit fields and the version.
const CVERSION_OFFSET: usize = 4 + 8 + 4 * 8 + 4;

/// Each section of a snapshot ends with a checksum of all preceding bytes, followed by the path `/`.
const CHECKSUM_LEN: usize = 8;
const END_MARKER: [u8; 5] = [0, 0, 0, 1, b'/'];

/// An upper bound on the total length of the sections after the tree. ZooKeeper 3.6 added a digest, and 3.9 a zxid.
const MAX_TRAILER_LEN: usize = 200;

/// Edits the newest snapshot in `directory` so that the children of `path` are numbered starting at `next`. Also
/// removes the transaction logs, which predate the snapshot.
pub(super) fn set_next_sequence(directory: &Path, path: &str, next: i32) -> Result<()> {
    let mut snapshots = Vec::new();
    for entry in fs::read_dir(directory)? {
        let file = entry?.path();
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        match name.split_once('.') {
            Some(("snapshot", zxid)) => snapshots.push((u64::from_str_radix(zxid, 16)?, file)),
            Some(("log", _)) => fs::remove_file(file)?,
            _ => {}
        }
    }
    let (_, newest) = snapshots.into_iter().max().context("the server has not written a snapshot")?;
    let mut bytes = fs::read(&newest)?;
    let checksum_offsets = checksum_offsets(&bytes);
    ensure!(
        bytes.ends_with(&END_MARKER) && !checksum_offsets.is_empty(),
        "the snapshot has an unknown trailer"
    );
    let cversion = find_cversion(&bytes, path).with_context(|| format!("there is no node {path}"))?;
    // `cversion` is both the version of the child list and the next sequence number.
    bytes[cversion].copy_from_slice(&next.to_be_bytes());
    for offset in checksum_offsets {
        let checksum = checksum(&bytes[..offset]);
        bytes[offset..offset + CHECKSUM_LEN].copy_from_slice(&checksum);
    }
    fs::write(&newest, bytes).context("cannot change a snapshot")
}

fn find_cversion(bytes: &[u8], path: &str) -> Option<Range<usize>> {
    let mut encoded_path = u32::try_from(path.len()).ok()?.to_be_bytes().to_vec();
    encoded_path.extend(path.as_bytes());
    let path_end =
        bytes.windows(encoded_path.len()).position(|window| window == encoded_path)? + encoded_path.len();
    let data_len = i32::from_be_bytes(bytes.get(path_end..path_end + 4)?.try_into().ok()?);
    let cversion = path_end + CVERSION_OFFSET + usize::try_from(data_len).unwrap_or(0);
    bytes.get(cversion..cversion + 4)?;
    Some(cversion..cversion + 4)
}

/// Returns the offsets of the checksums in ascending order, because each checksum covers the earlier ones.
fn checksum_offsets(bytes: &[u8]) -> Vec<usize> {
    let is_checksum = |offset: &usize| {
        let (before, rest) = bytes.split_at(*offset);
        rest[CHECKSUM_LEN..].starts_with(&END_MARKER) && rest[..CHECKSUM_LEN] == checksum(before)
    };
    let end = bytes.len().saturating_sub(CHECKSUM_LEN);
    (end.saturating_sub(MAX_TRAILER_LEN)..end).filter(is_checksum).collect()
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    u64::from(adler32(bytes)).to_be_bytes()
}

fn adler32(bytes: &[u8]) -> u32 {
    const MODULUS: u32 = 65_521;
    let (low, high) = bytes.iter().fold((1, 0), |(low, high), byte| {
        let low = (low + u32::from(*byte)) % MODULUS;
        (low, (high + low) % MODULUS)
    });
    high << 16 | low
}

#[cfg(test)]
mod tests {
    use super::{END_MARKER, adler32, checksum, checksum_offsets};

    #[test]
    fn adler32_matches_zlib() {
        assert_eq!(adler32(b"Wikipedia"), 0x11e6_0398);
    }

    #[test]
    fn finds_the_checksum_of_each_section() {
        let mut bytes = Vec::new();
        let mut expected = Vec::new();
        for section in [&b"a tree with /"[..], b"a digest", b"a zxid"] {
            bytes.extend(section);
            expected.push(bytes.len());
            bytes.extend(checksum(&bytes));
            bytes.extend(END_MARKER);
        }
        assert_eq!(checksum_offsets(&bytes), expected);
    }
}
