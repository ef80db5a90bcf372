//! Extracts earlier versions of this workspace from Git, and builds them under `target/`.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use duct::cmd;

use crate::util::workspace;

/// The default commit from which upgrades are tested.
pub(crate) const COMMIT: &str = "22a9151";

/// Unpacks the workspace as it was at `commit`, and returns its directory.
pub(crate) fn sources(commit: &str) -> Result<PathBuf> {
    let sources = workspace::target().join("earlier").join(&id(commit)?[..12]);
    if !sources.exists() {
        // Use a temporary name until the directory is complete.
        let partial = sources.with_extension("partial");
        unpack(commit, &partial)?;
        fs::rename(&partial, &sources).context("cannot store the sources of the earlier version")?;
    }
    Ok(sources)
}

/// Replaces the contents of `directory` with the files of `commit`.
pub(crate) fn unpack(commit: &str, directory: &Path) -> Result<()> {
    workspace::reset_dir(directory)?;
    let archive = cmd!("git", "archive", id(commit)?).dir(workspace::root());
    let unpacked = archive.pipe(cmd!("tar", "-x", "-C", directory)).run();
    unpacked.with_context(|| format!("cannot unpack {commit}")).map(drop)
}

/// Returns the full hash of `commit`.
pub(crate) fn id(commit: &str) -> Result<String> {
    let revision = format!("{commit}^{{commit}}");
    let hash = cmd!("git", "rev-parse", "--verify", "--quiet", &revision).dir(workspace::root()).read();
    hash.with_context(|| {
        format!("cannot find commit {commit}; if this is a shallow clone, run `git fetch --unshallow`")
    })
}

/// Builds `program` as it was at `commit`, and returns its path.
pub(crate) fn build(commit: &str, program: &str) -> Result<PathBuf> {
    let sources = sources(commit)?;
    let target_dir = sources.join("target");
    println!("Building {program} at commit {commit}");
    let manifest = sources.join("Cargo.toml").into_os_string();
    let target = target_dir.clone().into_os_string();
    let arguments = ["build", "--package", program, "--bin", program, "--manifest-path"].map(OsString::from);
    let arguments = arguments.into_iter().chain([manifest, "--target-dir".into(), target]);
    workspace::run_checked(
        &workspace::cargo(arguments),
        &format!("cannot build {program} at commit {commit}; see above"),
    )?;
    Ok(target_dir.join("debug").join(program))
}
