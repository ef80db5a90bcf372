//! `cargo xtask outside`: uses the crates as another project would. It runs a program against the packaged crates and
//! against the Git repository, and then tests `cargo install`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use duct::{Expression, cmd};
use test_cluster::{Kind, etcd, redis};

use crate::{
    servers::{ProvidedServers, Source},
    setup::{self, Consent},
    util::{
        progress::heading,
        workspace::{self, Package},
    },
};

/// The program acquires locks with the first two, whose servers are the most common. With the others it parses URLs.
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
    let work_dir = workspace::target().join("outside");
    let packages = unpack(&work_dir.join("packages"))?;
    let provided = args.source.provide(&SERVERS)?;

    heading("Using the packaged crates");
    let patches: Vec<_> = packages.iter().map(|(name, path)| format!("{name}.path = {path:?}")).collect();
    let dependencies = CRATES.map(|name| format!("{name} = \"*\"")).join("\n");
    let project = Project::new(work_dir.join("packaged"), &dependencies, &patches.join("\n"))?;
    project.run(&work_dir, &provided)?;

    heading("Using the crates from Git");
    let repository = format!("file://{}", workspace::root().display());
    let project = Project::new(work_dir.join("git"), "", "")?;
    let add = ["add", "--manifest-path", &project.manifest(), "--git", &repository];
    run_checked("cargo add", workspace::cargo(add.into_iter().chain(CRATES)))?;
    project.run(&work_dir, &provided)?;

    heading("cargo install");
    let installed = work_dir.join("installed").display().to_string();
    let arguments = "install --debug --locked --force lock-bench --git".split(' ');
    let arguments = arguments.chain([&*repository, "--root", &installed]);
    run_checked(
        "cargo install",
        workspace::cargo(arguments).env("CARGO_TARGET_DIR", work_dir.join("target")),
    )?;
    let redis = &provided.variables.iter().find(|(name, _)| *name == redis::VOLATILE.variable);
    let (_, redis) = redis.context("no Redis server was provided")?;
    let choose =
        cmd!(work_dir.join("installed/bin/lock-bench"), "choose", "--redis", redis, "--max-seconds", "1");
    run_checked("lock-bench choose", choose)?;
    println!("\noutside: the crates work from packages and from Git, and `cargo install` works");
    Ok(())
}

/// Packages the published crates and unpacks them into `directory`. Returns the name and path of each.
fn unpack(directory: &Path) -> Result<Vec<(String, PathBuf)>> {
    workspace::reset_dir(directory)?;
    let packages = workspace::packages()?;
    let arguments = ["package", "--quiet", "--no-verify", "--allow-dirty"].into_iter();
    run_checked("cargo package", workspace::cargo(arguments.chain(workspace::published_args(&packages))))?;
    let package_dir = workspace::target().join("package");
    let unpacked =
        packages.iter().filter(|package| package.is_publishable()).map(|Package { name, .. }| {
            let version = env!("CARGO_PKG_VERSION");
            let archive = package_dir.join(format!("{name}-{version}.crate"));
            run_checked("tar", cmd!("tar", "-xzf", archive, "-C", directory))?;
            Ok((name.clone(), directory.join(format!("{name}-{version}"))))
        });
    unpacked.collect()
}

/// A Cargo project outside the workspace.
struct Project(PathBuf);

impl Project {
    fn new(directory: PathBuf, dependencies: &str, patches: &str) -> Result<Self> {
        let manifest = format!(
            "[package]\nname = \"outside\"\nedition = \"2024\"\n\n[workspace]\n\n[dependencies]\nanyhow = \"1\"\n\
             tokio = {{ version = \"1\", features = [\"full\"] }}\n{dependencies}\n\n[patch.crates-io]\n{patches}\n"
        );
        workspace::reset_dir(&directory.join("src"))?;
        fs::write(directory.join("Cargo.toml"), manifest).context("cannot write a manifest")?;
        fs::write(directory.join("src/main.rs"), PROGRAM).context("cannot write a program")?;
        Ok(Self(directory))
    }

    fn manifest(&self) -> String {
        self.0.join("Cargo.toml").display().to_string()
    }

    fn run(&self, work_dir: &Path, provided: &ProvidedServers) -> Result<()> {
        let cargo = workspace::cargo(["run", "--quiet", "--manifest-path", &self.manifest()]);
        let cargo = cargo.env("CARGO_TARGET_DIR", work_dir.join("target"));
        run_checked("the test program", provided.configure(cargo))
    }
}

fn run_checked(what: &str, command: Expression) -> Result<()> {
    workspace::run_checked(&command, &format!("{what} failed; see above")).map(drop)
}
