//! `lock-file` beside a plain `flock`, on a tmpfs.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use lock_file::{FileLocker, OptionalExt};
use rustix::fs::{FlockOperation, flock};

use super::{Line, ROUNDS, lockctl, median_ms, timed};
use crate::number::number;

const TMPFS: &str = "/dev/shm";

/// The number of cycles in each round.
const CYCLES: usize = 20_000;

/// Locks and unlocks a key.
type Cycle<'a> = &'a dyn Fn(&str) -> Result<()>;

pub(super) fn measure() -> Result<Vec<Line>> {
    let [ours, theirs] = [tempfile::tempdir_in(TMPFS)?, tempfile::tempdir_in(TMPFS)?];
    let directories: [&Path; 2] = [ours.path(), theirs.path()];
    let locks = FileLocker::open(ours.path())?;
    let cycles: [Cycle<'_>; 2] =
        [&|key| locks.try_lock_now(key).optional()?.map(drop).context("the key is held"), &|key| {
            Ok(flock(File::create(theirs.path().join(key))?, FlockOperation::LockExclusive)?)
        }];
    let microseconds = |step: usize| {
        cycles.map(|cycle| {
            let mut keys = (0..).map(|number: usize| format!("order-{}", number * step));
            let time = median_ms(|| timed(|| keys.by_ref().take(CYCLES).try_for_each(|key| cycle(&key))));
            Ok(time? * 1e3 / CYCLES as f64)
        })
    };
    let line =
        |name: &str, [ours, theirs]: [Result<f64>; 2]| Ok(Line::new(&[name], [Some(ours?), Some(theirs?)]));
    let sizes = |directory: &Path| -> Result<Vec<u64>> {
        fs::read_dir(directory)?.map(|entry| Ok(entry?.metadata()?.blocks() / 2)).collect()
    };
    let orders = number((ROUNDS * CYCLES) as f64);
    let run_flock = || {
        ensure!(
            Command::new("flock").arg(theirs.path().join("job")).arg("true").status()?.success(),
            "flock failed"
        );
        Ok(())
    };
    let url = format!("file:{}", ours.path().display());
    [
        line("µs per cycle on one key", microseconds(0)),
        line("µs per cycle with new keys", microseconds(1)),
        line(&format!("Files after {orders} keys"), directories.map(|path| Ok(sizes(path)?.len() as f64))),
        line("KiB in those files", directories.map(|path| Ok(sizes(path)?.iter().sum::<u64>() as f64))),
        line(
            "ms to run `true` from the command line",
            [
                median_ms(|| timed(|| lockctl::run(&url, ["run", "job", "true"]))),
                median_ms(|| timed(run_flock)),
            ],
        ),
    ]
    .into_iter()
    .collect()
}
