//! The directory of the lock files: made if it is missing, refused unless its file system is known to be local.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use lock_core::{Error, ErrorKind, Result};

use crate::error::failure;

/// The environment variable by which a person vouches for directories, separated by colons: no other machine uses them.
const LOCAL: &str = "LOCK_FILE_LOCAL";

/// Makes the directory at `path`, unless it exists, and returns the absolute path.
///
/// The caller keeps the path, not a descriptor. Somebody may delete the directory and make another, as happens at boot.
/// With descriptors, there would then be two groups of processes that do not exclude each other.
pub(crate) fn prepare(path: &Path) -> Result<PathBuf> {
    let path: PathBuf = absolute(path)?;
    fs::create_dir_all(&path).map_err(|error| failure(error, &path))?;
    match foreign_file_system(&path).map_err(|error| failure(error, &path))? {
        Some(kind) if !is_vouched_for(&path) => Err(refusal(&path, &kind)),
        _ => Ok(path),
    }
}

/// Returns the absolute path of an existing directory, for a locker that only lists locks.
pub(crate) fn find(path: &Path) -> Result<PathBuf> {
    let path: PathBuf = absolute(path)?;
    match fs::read_dir(&path) {
        Ok(_) => Ok(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let message = format!("{}: the lock directory does not exist; check the path", path.display());
            Err(Error::new(ErrorKind::InvalidInput, message).without_effect())
        }
        Err(error) => Err(failure(error, &path)),
    }
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(|error| {
        let message = "invalid lock directory; specify a path such as /run/lock/<your application>";
        Error::new(ErrorKind::InvalidInput, message).with_source(error).without_effect()
    })
}

fn is_vouched_for(path: &Path) -> bool {
    let local = env::var_os(LOCAL).unwrap_or_default();
    env::split_paths(&local).any(|directory| directory.is_absolute() && path.starts_with(directory))
}

fn refusal(path: &Path, kind: &str) -> Error {
    let message = format!(
        "{}: the file system is {kind}, and its locks may not be visible to other machines or mounts; use a \
         local directory such as /run/lock, or a server backend to lock across machines; if only this \
         machine uses the directory, through a single mount, add it to ${LOCAL}",
        path.display()
    );
    Error::new(ErrorKind::UnsafeConfig, message).without_effect()
}

/// Returns the kind of the file system at `path`, unless it is known to belong to this machine alone.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn foreign_file_system(path: &Path) -> io::Result<Option<String>> {
    use std::os::unix::fs::MetadataExt;

    // The width of the field differs between processors; the numbers have 32 bits.
    let magic = rustix::fs::statfs(path)?.f_type as u32;
    if LOCAL_KINDS.contains(&magic) {
        return Ok(None);
    }
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let device = fs::metadata(path)?.dev();
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    Ok(match mounted_kind(&mounts, &device) {
        Some(kind) if LOCAL_KINDS_OF_FUSE.contains(&kind) => None,
        Some(kind) => Some(kind.to_owned()),
        None => Some(format!("of unknown type {magic:#x}")),
    })
}

#[cfg(any(target_os = "macos", target_os = "freebsd"))]
fn foreign_file_system(path: &Path) -> io::Result<Option<String>> {
    /// `MNT_LOCAL` of both systems.
    const LOCAL: u64 = 0x1000;

    let is_local = rustix::fs::statfs(path)?.f_flags as u64 & LOCAL != 0;
    Ok((!is_local).then(|| "a network file system".to_owned()))
}

/// Other systems do not tell.
#[cfg(not(any(target_os = "linux", target_os = "android", target_os = "macos", target_os = "freebsd")))]
fn foreign_file_system(_path: &Path) -> io::Result<Option<String>> {
    Ok(None)
}

/// The numbers that `statfs` gives for file systems on a disk of this machine, or in its memory. What is missing here
/// is refused: new file systems for clusters and virtual machines come up all the time.
#[cfg(any(target_os = "linux", target_os = "android"))]
const LOCAL_KINDS: [u32; 34] = [
    0xef53,      // ext2, ext3, ext4
    0x5846_5342, // xfs
    0x9123_683e, // btrfs
    0x2fc1_2fc1, // zfs
    0xca45_1a4e, // bcachefs
    0xf2f5_2010, // f2fs
    0x0102_1994, // tmpfs
    0x8584_58f6, // ramfs
    0x794c_7630, // overlayfs
    0x6175_6673, // aufs
    0xf15f,      // ecryptfs
    0x3153_464a, // jfs
    0x5265_4973, // reiserfs
    0x5234_5362, // reiser4
    0x3434,      // nilfs2
    0x2405_1905, // ubifs
    0x72b6,      // jffs2
    0x4d44,      // vfat
    0x2011_bab0, // exfat
    0x5346_544e, // ntfs
    0x7366_746e, // ntfs3
    0x4244,      // hfs
    0x482b,      // hfsplus
    0x0001_1954, // ufs
    0x1501_3346, // udf
    0x137f,      // minix, with short names
    0x138f,      // minix
    0x4d5a,      // minix 3
    0x5dca_2df5, // sdcardfs, on Android
    0x565a_4653, // vzfs, in containers of OpenVZ
    0x5346_4846, // lxfs, in the first WSL
    // Nobody can write to these, as another error then says.
    0x7371_7368, // squashfs
    0xe0f5_e1e2, // erofs
    0x9660,      // iso9660
];

/// All that is behind FUSE has one number, and a name in the table of mounts: here disks, and layers in containers.
#[cfg(any(target_os = "linux", target_os = "android"))]
const LOCAL_KINDS_OF_FUSE: [&str; 2] = ["fuseblk", "fuse.fuse-overlayfs"];

/// Returns the kind of the file system with this device number, by the kernel's table of mounts.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn mounted_kind<'a>(mounts: &'a str, device: &str) -> Option<&'a str> {
    mounts.lines().find_map(|mount| {
        let (place, kind) = mount.split_once(" - ")?;
        let is_it = place.split(' ').nth(2) == Some(device);
        is_it.then(|| kind.split(' ').next()).flatten()
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_that_is_not_known_to_be_local_is_refused_by_its_name() {
        assert_eq!(foreign_file_system(Path::new("/dev/shm")).unwrap(), None);
        let kind = foreign_file_system(Path::new("/proc")).unwrap().expect("it is no place for locks");
        assert_eq!(kind, "proc");
        let error = refusal(Path::new("/mnt/shared"), &kind);
        assert_eq!(error.kind(), ErrorKind::UnsafeConfig);
        let text = error.to_string();
        assert!(text.starts_with("/mnt/shared: the file system is proc, "), "{text}");
    }

    #[test]
    fn what_is_behind_fuse_is_told_by_its_mount() {
        let mounts = "25 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
             90 25 0:51 / /mnt/far rw,nosuid - fuse.sshfs me@far:/home rw,user_id=0\n\
             91 25 0:52 / /mnt/usb rw,nosuid shared:7 - fuseblk /dev/sdb1 rw\n";
        assert_eq!(mounted_kind(mounts, "0:51"), Some("fuse.sshfs"));
        assert_eq!(mounted_kind(mounts, "0:52"), Some("fuseblk"));
        assert_eq!(mounted_kind(mounts, "0:5"), None);
    }
}
