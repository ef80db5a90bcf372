//! The package for Debian and Ubuntu.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use duct::cmd;

use super::{MAN_PAGE, VERSION, ZSH_COMPLETIONS, write};
use crate::util::workspace;

/// The path from which Debian's zsh loads the completions of packages.
const VENDOR_ZSH_COMPLETIONS: &str = "share/zsh/vendor-completions/_lockctl";

/// Builds a package that installs `tree` under `/usr`, and returns its file name.
pub(super) fn package(out_dir: &Path, tree: &Path) -> Result<String> {
    let architecture = cmd!("dpkg", "--print-architecture").read().context("cannot run dpkg")?;
    let root = out_dir.join("debian");
    let usr = root.join("usr");
    workspace::reset_dir(&root)?;
    cmd!("cp", "-a", tree, &usr).run().context("cp failed")?;
    fs::create_dir_all(
        usr.join(VENDOR_ZSH_COMPLETIONS).parent().context("the path has no parent directory")?,
    )?;
    fs::rename(usr.join(ZSH_COMPLETIONS), usr.join(VENDOR_ZSH_COMPLETIONS))?;
    fs::remove_dir(usr.join(ZSH_COMPLETIONS).parent().context("the path has no parent directory")?)?;
    cmd!("gzip", "-9n", usr.join(MAN_PAGE)).run().context("gzip failed")?;
    let size = cmd!("du", "-sk", &usr).read().context("du failed")?;
    let size = size.split_whitespace().next().unwrap_or_default();
    write(&root.join("DEBIAN/control"), &control(&architecture, size))?;
    let name = format!("lockctl_{VERSION}_{architecture}.deb");
    // Older systems don't support Ubuntu's default compression.
    cmd!("dpkg-deb", "--root-owner-group", "-Zxz", "--build", &root, out_dir.join(&name))
        .stdout_null()
        .run()
        .context("dpkg-deb failed")?;
    fs::remove_dir_all(&root)?;
    Ok(name)
}

/// Returns the control file. The package has no dependencies.
fn control(architecture: &str, kilobytes: &str) -> String {
    format!(
        "\
Package: lockctl
Version: {VERSION}
Architecture: {architecture}
Maintainer: Local build <root@localhost>
Installed-Size: {kilobytes}
Section: admin
Priority: optional
Multi-Arch: foreign
Description: run a command while holding a distributed lock
 lockctl is like flock(1), but works across machines. It terminates the command
 and its child processes before the lock can expire. Locks are stored in files,
 Redis, PostgreSQL, ZooKeeper or etcd.
"
    )
}
