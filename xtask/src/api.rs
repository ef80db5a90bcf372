//! `cargo xtask api`: checks that the programs of all releases still compile, and compares the public API with that of
//! the latest release.

mod libraries;
mod precompiled;
mod released;

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use duct::cmd;
use serde_json::Value;

use crate::util::{
    old_commit,
    workspace::{self, Package},
};

/// The released commits, one per line, oldest first.
const RELEASED: &str = include_str!("../../.ci/released");

/// Makes rustdoc write JSON that includes hidden items, so that they are compared too.
const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items \
                        --cap-lints=allow";

/// The exit code of cargo-semver-checks for a breaking change. Any other error code means that it compared nothing.
const EXIT_BREAKING_CHANGE: i32 = 100;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The commit to compare with. The default is the last one in `.ci/released`
    #[arg(value_name = "COMMIT", default_value = RELEASED.trim_ascii().rsplit('\n').next())]
    commit: String,
    /// Only compile programs, including those of earlier releases. This doesn't require cargo-semver-checks. It reuses
    /// the build of the tests, so it doesn't notice if a program needs a new feature
    #[arg(long, conflicts_with = "commit")]
    programs: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let releases: Vec<_> = RELEASED.lines().collect();
    let libraries: Vec<String> = if args.programs {
        libraries::with_test_features()?
    } else {
        libraries::with_features_of(releases.last().context(".ci/released is empty")?)?
    };
    precompiled::check(&libraries)?;
    released::check(&releases, &libraries)?;
    if args.programs {
        return Ok(());
    }
    workspace::run_checked(
        &workspace::cargo(["semver-checks", "--version"]).stdout_null().stderr_null(),
        "cargo-semver-checks is required; run `cargo install --locked --no-default-features cargo-semver-checks`",
    )?;
    let mut packages = workspace::packages()?;
    // No existing program can depend on a new crate or on a binary.
    packages.retain(|package| {
        package.is_publishable() && package.has_library() && crate_exists_at(&package.name, &args.commit)
    });
    ensure!(
        !packages.is_empty(),
        "none of the crates exists at {}, so there is nothing to compare",
        args.commit
    );
    let baseline = build_rustdoc_json(&old_commit::sources(&args.commit)?, &packages)?;
    let current = build_rustdoc_json(workspace::root(), &packages)?;
    let mut broken = Vec::new();
    for Package { name, .. } in &packages {
        let file = format!("{}.json", name.replace('-', "_"));
        println!("\n{name}");
        // A minor release allows additions, regardless of the actual version numbers.
        let command = workspace::cargo(
            ["semver-checks", "--release-type", "minor"].map(OsString::from).into_iter().chain([
                "--baseline-rustdoc".into(),
                unhidden_copy(&baseline.join(&file))?.into(),
                "--current-rustdoc".into(),
                unhidden_copy(&current.join(&file))?.into(),
            ]),
        );
        match command.unchecked().run().context("cannot run cargo semver-checks")?.status.code() {
            Some(0) => {}
            Some(EXIT_BREAKING_CHANGE) => broken.push(name.as_str()),
            _ => bail!(
                "cargo-semver-checks failed on {name} (see above); try updating it with `cargo install`"
            ),
        }
    }
    ensure!(
        broken.is_empty(),
        "found breaking API changes since {} in {} (see above); keep old names as deprecated aliases in the crate's \
         deprecated.rs",
        args.commit,
        broken.join(", ")
    );
    Ok(())
}

/// Builds the rustdoc JSON of the libraries in the workspace at `root`, and returns its directory. cargo-semver-checks
/// can do that too, but rebuilds all dependencies for each crate and version.
fn build_rustdoc_json(root: &Path, packages: &[Package]) -> Result<PathBuf> {
    // Each workspace needs its own target directory, or cargo would confuse the two versions of a crate.
    let target = root.join("target/api");
    let arguments = ["doc", "--no-deps", "--all-features", "--lib", "--manifest-path"].map(OsString::from);
    let arguments = arguments.into_iter().chain([
        root.join("Cargo.toml").into(),
        "--target-dir".into(),
        target.clone().into(),
    ]);
    let names = workspace::published_args(packages).map(OsString::from);
    // The JSON format is unstable. cargo-semver-checks reports an error if it doesn't support this compiler's version.
    let cargo = workspace::cargo(arguments.chain(names))
        .env("RUSTC_BOOTSTRAP", "1")
        .env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
    workspace::run_checked(
        &cargo,
        &format!("rustdoc failed for the crates in {}; see above", root.display()),
    )?;
    Ok(target.join("doc"))
}

/// Writes a copy of a rustdoc JSON file without `#[doc(hidden)]`, and returns its path.
///
/// cargo-semver-checks treats hidden items as private, so it rejects hiding an item and allows removing a hidden one.
/// We need the opposite, because only the removal stops programs from compiling. Names that start with two
/// underscores, such as `__private`, stay hidden, so they are free to change.
fn unhidden_copy(file: &Path) -> Result<PathBuf> {
    let json = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let json = unhide(&json).with_context(|| format!("cannot parse {}", file.display()))?;
    let copy = file.with_extension("unhidden.json");
    fs::write(&copy, json).with_context(|| format!("cannot write {}", copy.display()))?;
    Ok(copy)
}

fn unhide(json: &[u8]) -> Result<String> {
    let mut docs: Value = serde_json::from_slice(json)?;
    let items = docs.get_mut("index").and_then(Value::as_object_mut).context("it has no index")?;
    let is_private = |item: &Value| item["name"].as_str().is_some_and(|name| name.starts_with("__"));
    for item in items.values_mut().filter(|item| !is_private(item)) {
        let attributes =
            item.get_mut("attrs").and_then(Value::as_array_mut).context("an item has no attrs")?;
        // Older versions of rustdoc write an attribute as a string, and newer ones as `{"other": string}`.
        attributes.retain(|attribute| attribute.get("other").unwrap_or(attribute) != "#[doc(hidden)]");
    }
    Ok(docs.to_string())
}

fn crate_exists_at(name: &str, commit: &str) -> bool {
    let manifest = format!("{commit}:crates/{name}/Cargo.toml");
    cmd!("git", "cat-file", "-e", manifest).dir(workspace::root()).stderr_null().run().is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::unhide;

    #[test]
    fn only_the_hidden_attribute_is_removed() {
        let docs = |attributes| json!({ "index": { "0": { "attrs": attributes } } }).to_string();
        let hidden = docs(json!(["#[doc(hidden)]", { "other": "#[doc(hidden)]" }, "non_exhaustive"]));
        assert_eq!(unhide(hidden.as_bytes()).unwrap(), docs(json!(["non_exhaustive"])));
        let private =
            json!({ "index": { "0": { "attrs": ["#[doc(hidden)]"], "name": "__private" } } }).to_string();
        assert_eq!(unhide(private.as_bytes()).unwrap(), private);
        assert!(unhide(b"{}").is_err(), "an unknown format must not pass");
    }
}
