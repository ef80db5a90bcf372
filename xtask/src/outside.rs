//! `cargo xtask outside`: the crates as another project gets them. A program runs with those out of the packages, and
//! with those out of git; a tool is installed.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use duct::{Expression, cmd};
use test_cluster::{Kind, etcd, redis};

use crate::{
    servers::{Provided, Source},
    setup::{self, Consent},
    util::{
        progress::heading,
        workspace::{self, Package},
    },
};

/// The program acquires locks with the first two, whose servers most people have. It only parses URLs with the others.
const CRATES: [&str; 4] = ["lock-setnx", "lock-etcd", "lock-kube", "lock-object"];
const PROGRAM: &str = include_str!("outside/program.rs");
const SERVERS: [&Kind; 2] = [&redis::VOLATILE, &etcd::KIND];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    args.source.check()?;
    setup::ensure(&args.source.needs(&SERVERS), &args.consent)?;
    let home = workspace::target().join("outside");
    let packages = unpack(&home.join("packages"))?;
    let provided = args.source.provide(&SERVERS)?;

    heading("Using the packaged crates");
    let patches: Vec<_> = packages.iter().map(|(name, path)| format!("{name}.path = {path:?}")).collect();
    let wanted = CRATES.map(|name| format!("{name} = \"*\"")).join("\n");
    let project = Project::new(home.join("packaged"), &wanted, &patches.join("\n"))?;
    project.run(&home, &provided)?;

    heading("Using the crates from Git");
    let repository = format!("file://{}", workspace::root().display());
    let project = Project::new(home.join("git"), "", "")?;
    let add = ["add", "--manifest-path", &project.manifest(), "--git", &repository];
    succeed("cargo add", workspace::cargo(add.into_iter().chain(CRATES)))?;
    project.run(&home, &provided)?;

    heading("cargo install");
    let installed = home.join("installed").display().to_string();
    let words = "install --debug --locked --force lock-bench --git".split(' ');
    let words = words.chain([&*repository, "--root", &installed]);
    succeed("cargo install", workspace::cargo(words).env("CARGO_TARGET_DIR", home.join("target")))?;
    let redis = &provided.variables.iter().find(|(name, _)| *name == redis::VOLATILE.variable);
    let (_, redis) = redis.context("a Redis was provided")?;
    let choose =
        cmd!(home.join("installed/bin/lock-bench"), "choose", "--redis", redis, "--max-seconds", "1");
    succeed("lock-bench choose", choose)?;
    println!("\noutside: the crates work from packages and from Git, and `cargo install` works");
    Ok(())
}

/// Makes the packages that would be published, and unpacks them: each with its name, and where it is.
fn unpack(directory: &Path) -> Result<Vec<(String, PathBuf)>> {
    workspace::empty(directory)?;
    let packages = workspace::packages()?;
    let words = ["package", "--quiet", "--no-verify", "--allow-dirty"].into_iter();
    succeed("cargo package", workspace::cargo(words.chain(workspace::published(&packages))))?;
    let made = workspace::target().join("package");
    let unpacked =
        packages.iter().filter(|package| package.is_publishable()).map(|Package { name, .. }| {
            let version = env!("CARGO_PKG_VERSION");
            let archive = made.join(format!("{name}-{version}.crate"));
            succeed("tar", cmd!("tar", "-xzf", archive, "-C", directory))?;
            Ok((name.clone(), directory.join(format!("{name}-{version}"))))
        });
    unpacked.collect()
}

/// A project that is no part of the workspace.
struct Project(PathBuf);

impl Project {
    fn new(directory: PathBuf, dependencies: &str, patches: &str) -> Result<Self> {
        let manifest = format!(
            "[package]\nname = \"outside\"\nedition = \"2024\"\n\n[workspace]\n\n[dependencies]\nanyhow = \"1\"\n\
             tokio = {{ version = \"1\", features = [\"full\"] }}\n{dependencies}\n\n[patch.crates-io]\n{patches}\n"
        );
        workspace::empty(&directory.join("src"))?;
        fs::write(directory.join("Cargo.toml"), manifest).context("cannot write a manifest")?;
        fs::write(directory.join("src/main.rs"), PROGRAM).context("cannot write a program")?;
        Ok(Self(directory))
    }

    fn manifest(&self) -> String {
        self.0.join("Cargo.toml").display().to_string()
    }

    fn run(&self, home: &Path, provided: &Provided) -> Result<()> {
        let cargo = workspace::cargo(["run", "--quiet", "--manifest-path", &self.manifest()]);
        let cargo = cargo.env("CARGO_TARGET_DIR", home.join("target"));
        succeed("the test program", provided.tell(cargo))
    }
}

fn succeed(what: &str, command: Expression) -> Result<()> {
    workspace::succeed(&command, &format!("{what} failed; see above")).map(drop)
}
