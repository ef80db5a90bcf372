//! Earlier versions of this workspace, out of git, to be built beside the present one.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use duct::cmd;

use crate::util::workspace;

/// The version that people upgrade from, unless another is named.
pub(crate) const COMMIT: &str = "22a9151";

/// Unpacks the workspace as it was at `commit`, and returns where.
pub(crate) fn sources(commit: &str) -> Result<PathBuf> {
    let sources = workspace::target().join("earlier").join(&id(commit)?[..12]);
    if !sources.exists() {
        // Under another name until it is whole.
        let partial = sources.with_extension("partial");
        unpack(commit, &partial)?;
        fs::rename(&partial, &sources).context("cannot store the sources of the earlier version")?;
    }
    Ok(sources)
}

/// Unpacks what git has of `commit` into `directory`, and nothing else.
pub(crate) fn unpack(commit: &str, directory: &Path) -> Result<()> {
    workspace::empty(directory)?;
    let archive = cmd!("git", "archive", id(commit)?).dir(workspace::root());
    let unpacked = archive.pipe(cmd!("tar", "-x", "-C", directory)).run();
    unpacked.with_context(|| format!("cannot unpack {commit}")).map(drop)
}

/// Returns the full hash of `commit`.
pub(crate) fn id(commit: &str) -> Result<String> {
    let named = format!("{commit}^{{commit}}");
    let known = cmd!("git", "rev-parse", "--verify", "--quiet", &named).dir(workspace::root()).read();
    known.with_context(|| {
        format!("cannot find commit {commit}; if this is a shallow clone, run `git fetch --unshallow`")
    })
}

/// Builds a program of that version.
pub(crate) fn build(commit: &str, program: &str) -> Result<PathBuf> {
    let sources = sources(commit)?;
    let built = sources.join("target");
    println!("Building {program} at commit {commit}");
    let (manifest, target) = (sources.join("Cargo.toml").into_os_string(), built.clone().into_os_string());
    let words = ["build", "--package", program, "--bin", program, "--manifest-path"].map(OsString::from);
    let words = words.into_iter().chain([manifest, "--target-dir".into(), target]);
    workspace::succeed(
        &workspace::cargo(words),
        &format!("cannot build {program} at commit {commit}; see above"),
    )?;
    Ok(built.join("debug").join(program))
}
