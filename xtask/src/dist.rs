//! `cargo xtask dist`: `lockctl` for machines without a Rust toolchain, as one static program, as an archive, and as a
//! package for Debian and Ubuntu.

mod debian;
mod licenses;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use duct::cmd;

use crate::{
    setup::Consent,
    util::{progress::step, workspace},
};

/// The features of the distributed `lockctl`, besides its default ones.
const FEATURES: &str = "etcd,s3";

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What `lockctl` prints about itself: the words that ask for it, and its place below `/usr` or `/usr/local`.
const PRINTED: [(&[&str], &str); 4] = [
    (&["man"], MANUAL),
    (&["completions", "bash"], "share/bash-completion/completions/lockctl"),
    (&["completions", "fish"], "share/fish/vendor_completions.d/lockctl.fish"),
    (&["completions", "zsh"], ZSH),
];
const MANUAL: &str = "share/man/man1/lockctl.1";
const ZSH: &str = "share/zsh/site-functions/_lockctl";
const DOCUMENTS: &str = "share/doc/lockctl";

#[derive(clap::Args)]
pub(crate) struct Args {
    // Nothing is fetched any more, but scripts name the option.
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(_: &Args) -> Result<()> {
    let platform = platform(&cmd!("rustc", "-vV").read().context("cannot run rustc")?)?;
    let built = build(&platform)?;

    let home = workspace::target().join("dist");
    workspace::empty(&home)?;
    // By itself too: for the image, and for whoever copies it by hand.
    let program = home.join("lockctl");
    cmd!("strip", "-o", &program, built).run().context("cannot run strip")?;
    let architecture = platform.split('-').next().unwrap_or_default();
    let name = format!("lockctl-{VERSION}-linux-{architecture}");
    let tree = home.join(&name);
    fill(&tree, &program, &platform)?;
    let mut made = vec!["lockctl".to_owned(), archive(&home, &name)?];
    if workspace::has("dpkg-deb") {
        made.push(debian::package(&home, &tree)?);
    } else {
        println!("dist: skipping the Debian package, because dpkg-deb is not installed");
    }
    fs::remove_dir_all(&tree).context("cannot remove the staging directory")?;

    let sums = cmd("sha256sum", &made).dir(&home).read().context("sha256sum failed")?;
    fs::write(home.join("SHA256SUMS"), sums + "\n").context("cannot write the checksums")?;
    for file in &made {
        let kilobytes = fs::metadata(home.join(file))?.len() / 1000;
        println!("{kilobytes:>6} kB  target/dist/{file}");
    }
    Ok(())
}

/// The platform of static programs for this machine, from what `rustc` says of itself.
fn platform(rustc: &str) -> Result<String> {
    let host =
        rustc.lines().find_map(|line| line.strip_prefix("host: ")).context("no host in `rustc -vV`")?;
    ensure!(host.contains("-linux-"), "lockctl can only be built for Linux, but this host is {host}");
    Ok(host.replace("-gnu", "-musl"))
}

fn build(platform: &str) -> Result<PathBuf> {
    let library = cmd!("rustc", "--print", "target-libdir", "--target", platform).read()?;
    ensure!(Path::new(&library).exists(), "the musl target is missing; run `rustup target add {platform}`");
    // `ring` has some C.
    ensure!(
        workspace::has("musl-gcc"),
        "musl-gcc is not installed; on Debian or Ubuntu, run `apt-get install musl-tools`"
    );
    let words = ["build", "--release", "--package", "lockctl", "--features", FEATURES, "--target", platform];
    let cargo = workspace::cargo(words).env("CARGO_TARGET_DIR", workspace::target()).stdin_null();
    step(format!("lockctl for {platform}"), &cargo, &workspace::target().join("dist.log"))?;
    Ok(workspace::target().join(platform).join("release/lockctl"))
}

/// Lays out the program and what belongs to it as below `/usr`.
fn fill(tree: &Path, program: &Path, platform: &str) -> Result<()> {
    let mut files = vec![(format!("{DOCUMENTS}/copyright"), licenses::all(platform)?)];
    for (words, path) in PRINTED {
        let printed = cmd(program, words).read().context("cannot run lockctl")?;
        files.push((path.to_owned(), printed + "\n"));
    }
    for (path, text) in files {
        write(&tree.join(path), &text)?;
    }
    fs::create_dir(tree.join("bin"))?;
    fs::copy(program, tree.join("bin/lockctl"))?;
    // Whoever builds may keep new files for themselves.
    cmd!("chmod", "-R", "u=rwX,go=rX", tree).run().context("chmod failed")?;
    Ok(())
}

fn write(file: &Path, text: &str) -> Result<()> {
    let directory = file.parent().context("it lies in a directory")?;
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}

/// Packs the directory `name`, for `tar -xz --strip-components=1 -C /usr/local`.
fn archive(home: &Path, name: &str) -> Result<String> {
    let archive = format!("{name}.tar.gz");
    // No directories: their owners and rights would replace those that /usr/local has.
    let files = cmd!("find", name, "-type", "f").pipe(cmd!(
        "tar",
        "--create",
        "--gzip",
        "--owner=0",
        "--group=0",
        "--files-from=-",
        "--file",
        &archive
    ));
    files.dir(home).run().context("tar failed")?;
    Ok(archive)
}

#[cfg(test)]
mod tests {
    use super::platform;

    #[test]
    fn static_programs_are_for_the_processor_of_this_machine() {
        let of = |host: &str| platform(&format!("rustc 1.95.0\nhost: {host}\nrelease: 1.95.0\n"));
        assert_eq!(of("x86_64-unknown-linux-gnu").unwrap(), "x86_64-unknown-linux-musl");
        assert_eq!(of("armv7-unknown-linux-gnueabihf").unwrap(), "armv7-unknown-linux-musleabihf");
        assert_eq!(of("aarch64-unknown-linux-musl").unwrap(), "aarch64-unknown-linux-musl");
        assert!(of("aarch64-apple-darwin").unwrap_err().to_string().contains("for Linux"));
    }
}
