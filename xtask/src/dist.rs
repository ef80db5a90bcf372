//! `cargo xtask dist`: builds `lockctl` for machines without a Rust toolchain, as a static binary, an archive, and a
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

/// The files that `lockctl` generates: the arguments that print each one, and its path under `/usr` or `/usr/local`.
const GENERATED_FILES: [(&[&str], &str); 4] = [
    (&["man"], MAN_PAGE),
    (&["completions", "bash"], "share/bash-completion/completions/lockctl"),
    (&["completions", "fish"], "share/fish/vendor_completions.d/lockctl.fish"),
    (&["completions", "zsh"], ZSH_COMPLETIONS),
];
const MAN_PAGE: &str = "share/man/man1/lockctl.1";
const ZSH_COMPLETIONS: &str = "share/zsh/site-functions/_lockctl";
const DOC_DIR: &str = "share/doc/lockctl";

#[derive(clap::Args)]
pub(crate) struct Args {
    // This command downloads nothing, but existing scripts pass `--yes`.
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(_: &Args) -> Result<()> {
    let platform = platform(&cmd!("rustc", "-vV").read().context("cannot run rustc")?)?;
    let built = build(&platform)?;

    let out_dir = workspace::target().join("dist");
    workspace::reset_dir(&out_dir)?;
    // The bare binary is for the container image and for manual installation.
    let program = out_dir.join("lockctl");
    cmd!("strip", "-o", &program, built).run().context("cannot run strip")?;
    let architecture = platform.split('-').next().unwrap_or_default();
    let name = format!("lockctl-{VERSION}-linux-{architecture}");
    let tree = out_dir.join(&name);
    stage_files(&tree, &program, &platform)?;
    let mut artifacts = vec!["lockctl".to_owned(), archive(&out_dir, &name)?];
    if workspace::is_installed("dpkg-deb") {
        artifacts.push(debian::package(&out_dir, &tree)?);
    } else {
        println!("dist: skipping the Debian package, because dpkg-deb is not installed");
    }
    fs::remove_dir_all(&tree).context("cannot remove the staging directory")?;

    let sums = cmd("sha256sum", &artifacts).dir(&out_dir).read().context("sha256sum failed")?;
    fs::write(out_dir.join("SHA256SUMS"), sums + "\n").context("cannot write the checksums")?;
    for file in &artifacts {
        let kilobytes = fs::metadata(out_dir.join(file))?.len() / 1000;
        println!("{kilobytes:>6} kB  target/dist/{file}");
    }
    Ok(())
}

/// Returns the musl target for this machine, given the output of `rustc -vV`.
fn platform(rustc: &str) -> Result<String> {
    let host =
        rustc.lines().find_map(|line| line.strip_prefix("host: ")).context("no host in `rustc -vV`")?;
    ensure!(host.contains("-linux-"), "lockctl can only be built for Linux, but this host is {host}");
    Ok(host.replace("-gnu", "-musl"))
}

fn build(platform: &str) -> Result<PathBuf> {
    let library = cmd!("rustc", "--print", "target-libdir", "--target", platform).read()?;
    ensure!(Path::new(&library).exists(), "the musl target is missing; run `rustup target add {platform}`");
    // `ring` contains C code.
    ensure!(
        workspace::is_installed("musl-gcc"),
        "musl-gcc is not installed; on Debian or Ubuntu, run `apt-get install musl-tools`"
    );
    let arguments =
        ["build", "--release", "--package", "lockctl", "--features", FEATURES, "--target", platform];
    let cargo = workspace::cargo(arguments).env("CARGO_TARGET_DIR", workspace::target()).stdin_null();
    step(format!("lockctl for {platform}"), &cargo, &workspace::target().join("dist.log"))?;
    Ok(workspace::target().join(platform).join("release/lockctl"))
}

/// Puts the binary and its supporting files into `tree`, which has the layout of `/usr`.
fn stage_files(tree: &Path, program: &Path, platform: &str) -> Result<()> {
    let mut files = vec![(format!("{DOC_DIR}/copyright"), licenses::all(platform)?)];
    for (arguments, path) in GENERATED_FILES {
        let output = cmd(program, arguments).read().context("cannot run lockctl")?;
        files.push((path.to_owned(), output + "\n"));
    }
    for (path, text) in files {
        write(&tree.join(path), &text)?;
    }
    fs::create_dir(tree.join("bin"))?;
    fs::copy(program, tree.join("bin/lockctl"))?;
    // The user's umask may have made the files private.
    cmd!("chmod", "-R", "u=rwX,go=rX", tree).run().context("chmod failed")?;
    Ok(())
}

fn write(file: &Path, text: &str) -> Result<()> {
    let directory = file.parent().context("the path has no parent directory")?;
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}

/// Packs the directory `name`, for `tar -xz --strip-components=1 -C /usr/local`.
fn archive(out_dir: &Path, name: &str) -> Result<String> {
    let archive = format!("{name}.tar.gz");
    // Omit directory entries, because their owners and permissions would overwrite those in /usr/local.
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
    files.dir(out_dir).run().context("tar failed")?;
    Ok(archive)
}

#[cfg(test)]
mod tests {
    use super::platform;

    #[test]
    fn musl_target_matches_the_host_architecture() {
        let target_for = |host: &str| platform(&format!("rustc 1.95.0\nhost: {host}\nrelease: 1.95.0\n"));
        assert_eq!(target_for("x86_64-unknown-linux-gnu").unwrap(), "x86_64-unknown-linux-musl");
        assert_eq!(target_for("armv7-unknown-linux-gnueabihf").unwrap(), "armv7-unknown-linux-musleabihf");
        assert_eq!(target_for("aarch64-unknown-linux-musl").unwrap(), "aarch64-unknown-linux-musl");
        assert!(target_for("aarch64-apple-darwin").unwrap_err().to_string().contains("for Linux"));
    }
}
