//! `cargo xtask outside`: uses the crates as another project would. It adds them to an existing application, as
//! packages and from the Git repository, and then tests `cargo install`.

mod application;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use duct::{Expression, cmd};
use test_cluster::{Kind, etcd, mysql, postgres, redis};

use self::application::{Application, Origin};
use crate::{
    servers::{ProvidedServers, Source},
    setup::{self, Consent},
    util::{
        progress::heading,
        workspace::{self, Package},
    },
};

const SERVERS: [&Kind; 4] = [&redis::VOLATILE, &etcd::KIND, &postgres::KIND, &mysql::KIND];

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
    let redis = provided.variables.iter().find(|(name, _)| *name == redis::VOLATILE.variable);
    let (_, redis) = redis.context("no Redis server was provided")?;

    heading("Using the packaged crates");
    adopt(&Application::create(work_dir.join("packaged"), Origin::Packages(packages), redis)?, &provided)?;

    heading("Using the crates from Git");
    let repository = format!("file://{}", workspace::root().display());
    adopt(&Application::create(work_dir.join("git"), Origin::Git(repository.clone()), redis)?, &provided)?;

    heading("cargo install");
    let installed = work_dir.join("installed").display().to_string();
    let arguments = "install --debug --locked --force lock-bench --git".split(' ');
    let arguments = arguments.chain([&*repository, "--root", &installed]);
    run_checked(
        "cargo install",
        workspace::cargo(arguments).env("CARGO_TARGET_DIR", work_dir.join("target")),
    )?;
    let choose =
        cmd!(work_dir.join("installed/bin/lock-bench"), "choose", "--redis", redis, "--max-seconds", "1");
    run_checked("lock-bench choose", choose)?;
    println!("\noutside: the crates work from packages and from Git, and `cargo install` works");
    Ok(())
}

/// Adds our crates in the steps that docs/installing.md describes, and runs the application after each.
fn adopt(application: &Application, servers: &ProvidedServers) -> Result<()> {
    application.add("lock-setnx", "")?;
    application.run(&["quick_start"], servers)?;
    application.add("lock-any", "etcd,mysql,tls-no-provider")?;
    application.run(&["own_tls"], servers)?;
    application.add("lock-any", "kube,s3,tls")?;
    application.run(&["own_tls", "--", "--has-ring"], servers)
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

fn run_checked(what: &str, command: Expression) -> Result<()> {
    workspace::run_checked(&command, &format!("{what} failed; see above")).map(drop)
}
