//! The licences of all that is in the program, which want to be handed on with it.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;

use super::FEATURES;
use crate::util::workspace;

const OWN: &str = "\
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

/// Returns one text with every licence once, below the packages that it is for.
pub(super) fn all(platform: &str) -> Result<String> {
    let words =
        ["tree", "--package", "lockctl", "--features", FEATURES, "--edges", "normal", "--prefix", "none"];
    let tree = workspace::cargo(words.into_iter().chain(["--target", platform, "--format", "{p}"]));
    let tree = tree.read().context("cargo tree failed")?;
    let metadata = workspace::cargo(["metadata", "--format-version", "1", "--filter-platform", platform]);
    let metadata: Metadata = serde_json::from_str(&metadata.read().context("cargo metadata failed")?)?;
    let mut licences: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Package { name, version, manifest_path } in metadata.packages {
        let known = format!("{name} v{version}");
        // Some have a remark in parentheses.
        if !tree.lines().any(|line| line.split(" (").next() == Some(&known)) {
            continue;
        }
        let directory = manifest_path.parent().context("a manifest lies in a directory")?;
        for file in
            fs::read_dir(directory)?.flatten().filter(|file| is_licence(&file.file_name().to_string_lossy()))
        {
            if let Ok(text) = fs::read_to_string(file.path()) {
                licences.entry(text).or_default().push(format!("{name} {version}"));
            }
        }
    }
    let licences = licences.into_iter().map(|(text, names)| format!("\n{}:\n\n{text}\n", names.join(", ")));
    Ok(OWN.to_owned() + &licences.collect::<String>())
}

fn is_licence(file: &str) -> bool {
    let file = file.to_uppercase();
    ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"]
        .iter()
        .any(|known| file.starts_with(known))
}
