//! `cargo xtask api`: programs of all released commits have to compile, and the public items of the crates are compared
//! with those of the last.

mod released;

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use duct::cmd;

use crate::util::{
    old_commit,
    workspace::{self, Package},
};

/// Names the commits that programs were written against, the last of them last.
const RELEASED: &str = include_str!("../../.ci/released");

/// Hidden items too, so that the tool sees which items were hidden since.
const DESCRIBE: &str = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items \
                        --cap-lints=allow";

/// How cargo-semver-checks ends if it has found a break. With another code it has compared nothing.
const FOUND: i32 = 100;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The commit to compare with. The default is the last one in `.ci/released`
    #[arg(value_name = "COMMIT", default_value = RELEASED.trim_ascii().rsplit('\n').next())]
    commit: String,
    /// Only compile the programs of earlier releases, which doesn't require cargo-semver-checks
    #[arg(long, conflicts_with = "commit")]
    programs: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    released::check(&RELEASED.lines().collect::<Vec<_>>())?;
    if args.programs {
        return Ok(());
    }
    workspace::succeed(
        &workspace::cargo(["semver-checks", "--version"]).stdout_null().stderr_null(),
        "cargo-semver-checks is required; run `cargo install --locked --no-default-features cargo-semver-checks`",
    )?;
    let mut packages = workspace::packages()?;
    // Nobody has a program that uses a new crate, and none can use a program.
    packages.retain(|package| {
        package.is_publishable() && package.has_library() && was_there(&package.name, &args.commit)
    });
    ensure!(
        !packages.is_empty(),
        "none of the crates exists at {}, so there is nothing to compare",
        args.commit
    );
    let before = describe(&old_commit::sources(&args.commit)?, &packages)?;
    let now = describe(workspace::root(), &packages)?;
    let mut broken = Vec::new();
    for Package { name, .. } in &packages {
        let file = format!("{}.json", name.replace('-', "_"));
        println!("\n{name}");
        // Additions are welcome, whatever the version's number.
        let compared = workspace::cargo(
            ["semver-checks", "--release-type", "minor"].map(OsString::from).into_iter().chain([
                "--baseline-rustdoc".into(),
                before.join(&file).into(),
                "--current-rustdoc".into(),
                now.join(&file).into(),
            ]),
        );
        match compared.unchecked().run().context("cannot run cargo semver-checks")?.status.code() {
            Some(0) => {}
            Some(FOUND) => broken.push(name.as_str()),
            _ => bail!(
                "cargo-semver-checks failed on {name} (see above); try updating it with `cargo install`"
            ),
        }
    }
    ensure!(
        broken.is_empty(),
        "found breaking API changes since {} in {} (see above); keep old names as deprecated aliases in the crate's \
         old_names.rs",
        args.commit,
        broken.join(", ")
    );
    Ok(())
}

/// Has rustdoc describe the libraries of the workspace at `root` for machines, and returns the folder of descriptions.
/// cargo-semver-checks can do that too, but builds all dependencies once more for each crate and version.
fn describe(root: &Path, packages: &[Package]) -> Result<PathBuf> {
    // Below the workspace: cargo takes crates of two versions for the same if they share a folder.
    let target = root.join("target/api");
    let words = ["doc", "--no-deps", "--all-features", "--lib", "--manifest-path"].map(OsString::from);
    let words = words.into_iter().chain([
        root.join("Cargo.toml").into(),
        "--target-dir".into(),
        target.clone().into(),
    ]);
    let names = workspace::published(packages).map(OsString::from);
    // The format is not stable yet. cargo-semver-checks reads that of the compiler of its time, and says if it cannot.
    let cargo =
        workspace::cargo(words.chain(names)).env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", DESCRIBE);
    workspace::succeed(&cargo, &format!("rustdoc failed for the crates in {}; see above", root.display()))?;
    Ok(target.join("doc"))
}

fn was_there(name: &str, commit: &str) -> bool {
    let manifest = format!("{commit}:crates/{name}/Cargo.toml");
    cmd!("git", "cat-file", "-e", manifest).dir(workspace::root()).stderr_null().run().is_ok()
}
