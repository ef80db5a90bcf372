//! Templates for the data directories of databases. Copying one takes a fraction of the time that creating it does.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::tools;

/// Copies the template for the program `server` to `data`. If there is none yet, calls `create` to fill `data`, and
/// keeps a copy for all later test processes.
pub(crate) fn copy_or_create(server: &Path, data: &Path, create: impl FnOnce() -> Result<()>) -> Result<()> {
    // A template belongs to one build of the server, and to one user.
    let mut hasher = DefaultHasher::new();
    (server, server.metadata()?.modified()?, rustix::process::geteuid().as_raw()).hash(&mut hasher);
    let templates = tools::workspace_root().join("target/data-templates");
    let template = templates.join(format!("{:016x}", hasher.finish()));
    if template.is_dir() {
        return copy(&template, data);
    }
    create()?;
    fs::create_dir_all(&templates).with_context(|| format!("cannot create {}", templates.display()))?;
    let staging = tempfile::tempdir_in(templates)?;
    let staged = staging.path().join("data");
    copy(data, &staged)?;
    // The rename makes the template appear complete or not at all. It fails if another test was faster.
    let _ = fs::rename(staged, template);
    Ok(())
}

/// Copies a directory with its owners and permissions, both of which PostgreSQL checks.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    let output = Command::new("cp").arg("-Rp").args([from, to]).output().context("cannot run cp")?;
    ensure!(
        output.status.success(),
        "cannot copy {}: {}",
        from.display(),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
