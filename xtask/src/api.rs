//! `cargo xtask api`: programs of all released commits have to compile, and the public items of the crates are compared
//! with those of the last.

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

/// Names the commits that programs were written against, the last of them last.
const RELEASED: &str = include_str!("../../.ci/released");

/// Makes rustdoc write JSON that includes hidden items, so that they are compared too.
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
                unhidden_copy(&before.join(&file))?.into(),
                "--current-rustdoc".into(),
                unhidden_copy(&now.join(&file))?.into(),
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

/// Writes a copy of a rustdoc JSON file without `#[doc(hidden)]`, and returns its path.
///
/// cargo-semver-checks treats hidden items as private, so it rejects hiding an item and allows removing a hidden one.
/// We need the opposite, because only the removal stops programs from compiling.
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
    for item in items.values_mut() {
        let attributes =
            item.get_mut("attrs").and_then(Value::as_array_mut).context("an item has no attrs")?;
        // Older versions of rustdoc write an attribute as a string, and newer ones as `{"other": string}`.
        attributes.retain(|attribute| attribute.get("other").unwrap_or(attribute) != "#[doc(hidden)]");
    }
    Ok(docs.to_string())
}

fn was_there(name: &str, commit: &str) -> bool {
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
        assert!(unhide(b"{}").is_err(), "an unknown format must not pass");
    }
}
