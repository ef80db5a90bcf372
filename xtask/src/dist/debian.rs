//! The package for Debian and Ubuntu.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use duct::cmd;

use super::{MANUAL, VERSION, ZSH, write};
use crate::util::workspace;

/// Where the shell of Debian's packages looks.
const VENDORS_ZSH: &str = "share/zsh/vendor-completions/_lockctl";

/// Packs what lies in `tree` as below `/usr`.
pub(super) fn package(home: &Path, tree: &Path) -> Result<String> {
    let architecture = cmd!("dpkg", "--print-architecture").read().context("cannot run dpkg")?;
    let root = home.join("debian");
    let usr = root.join("usr");
    workspace::empty(&root)?;
    cmd!("cp", "-a", tree, &usr).run().context("cp failed")?;
    fs::create_dir_all(usr.join(VENDORS_ZSH).parent().context("it lies in a directory")?)?;
    fs::rename(usr.join(ZSH), usr.join(VENDORS_ZSH))?;
    fs::remove_dir(usr.join(ZSH).parent().context("it lies in a directory")?)?;
    cmd!("gzip", "-9n", usr.join(MANUAL)).run().context("gzip failed")?;
    let size = cmd!("du", "-sk", &usr).read().context("du failed")?;
    let size = size.split_whitespace().next().unwrap_or_default();
    write(&root.join("DEBIAN/control"), &control(&architecture, size))?;
    let name = format!("lockctl_{VERSION}_{architecture}.deb");
    // Older systems do not know the compression that Ubuntu has by default.
    cmd!("dpkg-deb", "--root-owner-group", "-Zxz", "--build", &root, home.join(&name))
        .stdout_null()
        .run()
        .context("dpkg-deb failed")?;
    fs::remove_dir_all(&root)?;
    Ok(name)
}

/// What apt and dpkg know of it. It needs no other package.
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
