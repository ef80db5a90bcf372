//! Collects the licenses of everything that is linked into `lockctl`, which must be distributed with it.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;

use super::FEATURES;
use crate::util::workspace;

const PREAMBLE: &str = "\
lockctl is licensed under MIT or Apache-2.0, at your option. It is linked with musl (https://musl.libc.org) and the Rust
standard library (https://www.rust-lang.org), under the same licenses, and with the packages below.
";

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    manifest_path: PathBuf,
}

/// Returns each distinct license text, preceded by the packages that it applies to.
pub(super) fn all(platform: &str) -> Result<String> {
    let arguments =
        ["tree", "--package", "lockctl", "--features", FEATURES, "--edges", "normal", "--prefix", "none"];
    let tree = workspace::cargo(arguments.into_iter().chain(["--target", platform, "--format", "{p}"]));
    let tree = tree.read().context("cargo tree failed")?;
    let metadata = workspace::cargo(["metadata", "--format-version", "1", "--filter-platform", platform]);
    let metadata: Metadata = serde_json::from_str(&metadata.read().context("cargo metadata failed")?)?;
    let mut licenses: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Package { name, version, manifest_path } in metadata.packages {
        let known = format!("{name} v{version}");
        // Some lines end with an annotation in parentheses.
        if !tree.lines().any(|line| line.split(" (").next() == Some(&known)) {
            continue;
        }
        let directory = manifest_path.parent().context("the manifest path has no parent directory")?;
        for file in
            fs::read_dir(directory)?.flatten().filter(|file| is_license(&file.file_name().to_string_lossy()))
        {
            if let Ok(text) = fs::read_to_string(file.path()) {
                licenses.entry(text).or_default().push(format!("{name} {version}"));
            }
        }
    }
    let licenses = licenses.into_iter().map(|(text, names)| format!("\n{}:\n\n{text}\n", names.join(", ")));
    Ok(PREAMBLE.to_owned() + &licenses.collect::<String>())
}

fn is_license(file: &str) -> bool {
    let file = file.to_uppercase();
    ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"]
        .iter()
        .any(|known| file.starts_with(known))
}
