//! Provides the Debian base image of the servers. If it is missing and can't be pulled, debootstrap builds it.

use std::{env, ffi::OsStr};

use anyhow::{Context, Result, bail};
use duct::cmd;
use test_cluster::docker::Engine;

use crate::util::{progress::step, workspace};

/// Returns the URL of the Debian mirror, which `DEBIAN_MIRROR` can override.
pub(crate) fn mirror() -> String {
    const MIRROR: &str = "http://deb.debian.org/debian";
    let chosen = env::var("DEBIAN_MIRROR").ok().filter(|mirror| !mirror.is_empty());
    chosen.unwrap_or_else(|| MIRROR.to_owned())
}

/// Fails early if [`ensure`] cannot succeed. This may pull the base image.
pub(super) fn check(engine: &Engine) -> Result<()> {
    let base = Engine::base()?;
    if engine.has(&base) {
        return Ok(());
    }
    let Err(pull_error) = engine.docker(["pull", &base]) else { return Ok(()) };
    check_debootstrap().with_context(|| {
        format!("cannot pull the image {base} ({pull_error:#}), and cannot build it locally")
    })
}

/// Pulls or builds the base image, unless the engine already has it.
pub(super) fn ensure(engine: &Engine) -> Result<()> {
    check(engine)?;
    let base = Engine::base()?;
    if engine.has(&base) { Ok(()) } else { bootstrap(engine, &base) }
}

fn check_debootstrap() -> Result<()> {
    if !workspace::is_installed("debootstrap") {
        bail!("debootstrap is not installed; on Debian or Ubuntu, run `apt-get install debootstrap`");
    }
    let user = cmd!("id", "-u").read().context("cannot run id")?;
    if user != "0" {
        bail!("debootstrap requires root; run `cargo xtask docker images` once as root");
    }
    Ok(())
}

/// Installs a minimal Debian from the mirror, and imports it as the image `base` without apt's caches.
fn bootstrap(engine: &Engine, base: &str) -> Result<()> {
    let work_dir = workspace::target().join("docker");
    let root = work_dir.join("base");
    workspace::reset_dir(&root)?;
    let suite = suite(base)?;
    let mirror = mirror();
    let archive = work_dir.join("base.tar");
    let log = work_dir.join("base.log");
    let install = cmd!("debootstrap", "--variant=minbase", suite, &root, mirror);
    step("debootstrap", &install, &log)?;
    let arguments = "--exclude=./var/cache/apt/archives/* --exclude=./var/lib/apt/lists/* -cf";
    let arguments = ["-C".as_ref(), root.as_os_str()].into_iter().chain(arguments.split(' ').map(OsStr::new));
    step("packing the base image", &cmd("tar", arguments.chain([archive.as_os_str(), ".".as_ref()])), &log)?;
    engine
        .docker(["import".as_ref(), archive.as_os_str(), base.as_ref()])
        .context("cannot import the base image")?;
    // A leftover root file system would clutter searches in target/.
    workspace::reset_dir(&work_dir)
}

/// Returns the Debian release of an image, such as `bookworm` for `debian:bookworm-20250520-slim`.
fn suite(base: &str) -> Result<&str> {
    let tag = base.strip_prefix("debian:").with_context(|| format!("{base} is not a Debian image"))?;
    Ok(tag.split('-').next().unwrap_or(tag))
}

#[cfg(test)]
mod tests {
    use test_cluster::docker::Engine;

    use super::suite;

    #[test]
    fn dockerfile_base_is_a_debian_release() {
        assert_eq!(suite(&Engine::base().unwrap()).unwrap(), "bookworm");
        assert!(suite("redis:7.4").is_err());
    }
}
