//! The Debian image that the servers are installed into: the engine has it, a registry has it, or debootstrap makes it.

use std::{env, ffi::OsStr};

use anyhow::{Context, Result, bail};
use duct::cmd;
use test_cluster::docker::Engine;

use crate::util::{progress::step, workspace};

/// Where Debian's packages come from, unless `DEBIAN_MIRROR` says otherwise.
pub(crate) fn mirror() -> String {
    const MIRROR: &str = "http://deb.debian.org/debian";
    let chosen = env::var("DEBIAN_MIRROR").ok().filter(|mirror| !mirror.is_empty());
    chosen.unwrap_or_else(|| MIRROR.to_owned())
}

/// Fails where [`ensure`] certainly would, and says why. It may pull the base.
pub(super) fn check(engine: &Engine) -> Result<()> {
    let base = Engine::base()?;
    if engine.has(&base) {
        return Ok(());
    }
    let Err(refusal) = engine.docker(["pull", &base]) else { return Ok(()) };
    can_make()
        .with_context(|| format!("cannot pull the image {base} ({refusal:#}), and cannot build it locally"))
}

/// Sees to it that the engine has the base.
pub(super) fn ensure(engine: &Engine) -> Result<()> {
    check(engine)?;
    let base = Engine::base()?;
    if engine.has(&base) { Ok(()) } else { make(engine, &base) }
}

fn can_make() -> Result<()> {
    if !workspace::has("debootstrap") {
        bail!("debootstrap is not installed; on Debian or Ubuntu, run `apt-get install debootstrap`");
    }
    let user = cmd!("id", "-u").read().context("cannot run id")?;
    if user != "0" {
        bail!("debootstrap requires root; run `cargo xtask docker images` once as root");
    }
    Ok(())
}

/// A minimal Debian from its own mirror, without the packages' archives, imported under the name `base`.
fn make(engine: &Engine, base: &str) -> Result<()> {
    let home = workspace::target().join("docker");
    let root = home.join("base");
    workspace::empty(&root)?;
    let suite = suite(base)?;
    let mirror = mirror();
    let archive = home.join("base.tar");
    let log = home.join("base.log");
    let install = cmd!("debootstrap", "--variant=minbase", suite, &root, mirror);
    step("debootstrap", &install, &log)?;
    let words = "--exclude=./var/cache/apt/archives/* --exclude=./var/lib/apt/lists/* -cf";
    let words = ["-C".as_ref(), root.as_os_str()].into_iter().chain(words.split(' ').map(OsStr::new));
    step("packing the base image", &cmd("tar", words.chain([archive.as_os_str(), ".".as_ref()])), &log)?;
    engine
        .docker(["import".as_ref(), archive.as_os_str(), base.as_ref()])
        .context("cannot import the base image")?;
    // A system of its own would confuse whoever searches target/.
    workspace::empty(&home)
}

/// The release in `debian:bookworm-20250520-slim`.
fn suite(base: &str) -> Result<&str> {
    let tag = base.strip_prefix("debian:").with_context(|| format!("{base} is not a Debian image"))?;
    Ok(tag.split('-').next().unwrap_or(tag))
}

#[cfg(test)]
mod tests {
    use test_cluster::docker::Engine;

    use super::suite;

    #[test]
    fn the_base_of_the_dockerfile_names_a_release_of_debian() {
        assert_eq!(suite(&Engine::base().unwrap()).unwrap(), "bookworm");
        assert!(suite("redis:7.4").is_err());
    }
}
