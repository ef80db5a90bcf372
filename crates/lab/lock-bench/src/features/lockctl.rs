//! The commands of `lockctl`. Each is timed from its start to its exit, while N locks are held and N jobs have run.

use std::{
    env,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use lock_any::AnyLocker;
use tokio::runtime::Runtime;

use super::{Line, SIZES, api::Feature, median_ms, new_keys, timed};
use crate::load::new_key;

/// The name of each row, the feature that it needs, and its commands. `NEW` stands for an unused key, `HELD` for a
/// held one, and `JOBS` for the keys of all jobs.
const COMMANDS: [(&str, Feature, &[&str]); 8] = [
    ("`run` beside N locks", Feature::LockAll, &["run NEW true"]),
    ("`run --slots N`", Feature::Permits, &["run --slots N NEW true"]),
    ("`hold --slots N --drain`", Feature::Permits, &["hold --slots N --drain --for 1ms NEW"]),
    ("`once` beside N jobs", Feature::NewRuns, &["once --run 1 NEW true"]),
    ("`runs` of N jobs", Feature::DoneRuns, &["runs JOBS"]),
    ("`show` beside N locks", Feature::Holder, &["show HELD"]),
    ("`ls` with N locks", Feature::Listing, &["ls"]),
    (
        "`acquire` and `release` beside N locks",
        Feature::Detach,
        &["acquire --for 1m --ticket a NEW", "release --ticket a NEW"],
    ),
];

pub(super) fn measure(runtime: &Runtime, locks: &AnyLocker, url: &str) -> Result<Vec<Line>> {
    let mut times: [Vec<Option<f64>>; COMMANDS.len()] = Default::default();
    for size in SIZES {
        let keys = new_keys(size);
        if locks.capabilities().runs {
            runtime.block_on(Feature::NewRuns.run(locks, &keys))?;
        }
        let held = runtime.block_on(locks.lock_all(&keys))?;
        for ((_, feature, commands), times) in COMMANDS.iter().zip(&mut times) {
            let round = || {
                let (new, size) = (new_key(), size.to_string());
                let expand = |word| match word {
                    "NEW" => vec![new],
                    "HELD" => vec![keys[0]],
                    "JOBS" => keys.clone(),
                    "N" => vec![&*size],
                    word => vec![word],
                };
                timed(|| {
                    commands.iter().try_for_each(|command| run(url, command.split(' ').flat_map(expand)))
                })
            };
            times.push(
                feature.is_supported(locks.capabilities(), size).then(|| median_ms(round)).transpose()?,
            );
        }
        runtime.block_on(held.release())?;
    }
    Ok(COMMANDS.iter().zip(times).map(|((name, ..), times)| Line::new(&[name, "`lockctl`"], times)).collect())
}

/// Runs the `lockctl` that was built together with this program.
pub(super) fn run<'a>(url: &str, arguments: impl IntoIterator<Item = &'a str>) -> Result<()> {
    let mut command = Command::new(env::current_exe()?.with_file_name("lockctl"));
    let output = command.env("LOCKCTL_AT", url).args(arguments).stdout(Stdio::null()).output();
    let output =
        output.context("cannot start lockctl; run `cargo xtask bench --features`, which builds it")?;
    ensure!(output.status.success(), "lockctl failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
