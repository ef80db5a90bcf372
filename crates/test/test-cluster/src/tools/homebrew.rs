//! Finds software that Homebrew has installed, even if it is keg-only and therefore not on `PATH`.

use std::{collections::BTreeMap, fs, path::PathBuf, process::Command, sync::LazyLock};

/// The directory that has a symlink for each installed formula, or `None` without Homebrew.
static OPT: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let output =
        Command::new("brew").arg("--prefix").output().ok().filter(|output| output.status.success())?;
    Some(PathBuf::from(String::from_utf8(output.stdout).ok()?.trim_end()).join("opt"))
});

/// Returns the installation directories of `formula` and of each `formula@N`, newest first.
pub(crate) fn kegs(formula: &str) -> impl Iterator<Item = PathBuf> {
    let installed = OPT.iter().flat_map(fs::read_dir).flatten().flatten();
    let versions = installed.filter_map(|keg| {
        let version: u32 = match keg.file_name().to_str()?.strip_prefix(formula)? {
            "" => u32::MAX,
            suffix => suffix.strip_prefix('@')?.split('.').next()?.parse().ok()?,
        };
        Some((version, keg.path()))
    });
    versions.collect::<BTreeMap<u32, PathBuf>>().into_values().rev()
}
