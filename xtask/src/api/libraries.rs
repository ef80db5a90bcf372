//! Builds the libraries that the programs of earlier releases depend on. Each function returns the flags that let rustc
//! use them.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context, Result};

use super::released;
use crate::util::{
    artifacts::{self, Features},
    old_commit, workspace,
};

/// The third-party crates that the released examples and documentation use, with their versions and features.
const THIRD_PARTY: [(&str, &str, &[&str]); 14] = [
    ("anyhow", "1", &["std"]),
    ("axum", "0.8", &["form", "http1", "tokio"]),
    ("deadpool-postgres", "0.15", &["default"]),
    ("futures-util", "0.3", &["std"]),
    ("humantime", "2", &[]),
    ("metrics-exporter-prometheus", "0.19", &[]),
    ("rand", "0.10", &["thread_rng"]),
    ("rustix", "1", &["process", "time"]),
    ("serde", "1", &["derive"]),
    ("tempfile", "3", &[]),
    ("tokio", "1", &["full"]),
    ("tokio-postgres", "0.7", &["default"]),
    ("tracing", "0.1", &["attributes"]),
    ("tracing-subscriber", "0.3", &["fmt"]),
];

const MANIFEST_HEADER: &str = r#"
workspace = {}
package = { name = "libraries", edition = "2024" }
lib = { path = "lib.rs" }
profile.dev = { debug = false, incremental = false }
[dependencies]
"#;

/// Reuses the build of the tests. That is fast, but it also enables features that no release had.
pub(super) fn with_test_features() -> Result<Vec<String>> {
    // These two tests of the examples depend on all of the libraries.
    let tests = ["test", "--no-run", "--test=supported_features", "--bin=shop"];
    build(tests.into_iter().chain(Features::All.arguments()))
}

/// Enables only the default features and those that existed at `commit`, so that a program fails to compile if it now
/// needs a newer one. This requires a separate workspace, because our own packages enable each other's features.
pub(super) fn with_features_of(commit: &str) -> Result<Vec<String>> {
    let mut released_features = released::features(&old_commit::sources(commit)?)?;
    let mut manifest = MANIFEST_HEADER.to_owned();
    for package in workspace::packages()? {
        // `lockctl` is left out, because it enables new features by default.
        if package.is_publishable() && package.name.starts_with("lock-") {
            let path = package.manifest_path.with_file_name("");
            let features = released_features.remove(&package.name).unwrap_or_default();
            manifest += &format!("{} = {{ path = {path:?}, features = {features:?} }}\n", package.name);
        }
    }
    for (name, version, features) in THIRD_PARTY {
        manifest += &format!(
            "{name} = {{ version = {version:?}, default-features = false, features = {features:?} }}\n"
        );
    }
    let directory = workspace::target().join("api/libraries");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("Cargo.toml"), manifest)?;
    fs::write(directory.join("lib.rs"), "")?;
    fs::copy(workspace::root().join("Cargo.lock"), directory.join("Cargo.lock"))?;
    build(["build", "--manifest-path", &directory.join("Cargo.toml").to_string_lossy()])
}

fn build<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<Vec<String>> {
    let third_party = THIRD_PARTY.map(|(name, ..)| name.replace('-', "_"));
    let mut libraries: BTreeMap<String, PathBuf> = artifacts::libraries(arguments)?;
    libraries.retain(|name, _| name.starts_with("lock_") || third_party.contains(name));
    let directory =
        libraries.get("lock_core").and_then(|path| path.parent()).context("cargo built no lock-core")?;
    let flags = libraries.iter().map(|(name, path)| format!("--extern={name}={}", path.display()));
    Ok(flags.chain([format!("-Ldependency={}", directory.display())]).collect())
}
