//! Extracts the programs of released commits from Git, and compiles them against the current crates.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::{Context, Result, ensure};
use duct::cmd;
use toml::{Table, Value};
use walkdir::WalkDir;

use crate::util::{
    old_commit,
    workspace::{self, Dependency, Package},
};

const COMPAT_PROGRAM: &str = include_str!("compat_program.rs");

const FAILURE: &str = "code written for an earlier release no longer compiles (see above); keep old names as \
                       deprecated aliases in the crate's deprecated.rs";

/// The manifest of the package that contains the documentation's examples and `compat_program.rs`.
const PAGES_MANIFEST: &str = r#"
[package]
name = "pages"
edition = "2024"
[lib]
path = "lib.rs"
[lints]
workspace = true
[dependencies]
tokio = { workspace = true, features = ["full"] }
"#;

/// Compiles the examples and the documentation's code from all `commits`, as well as `compat_program.rs`.
pub(super) fn check(commits: &[&str], libraries: &[String]) -> Result<()> {
    let work_dir = workspace::target().join("api/programs");
    workspace::reset_dir(&work_dir.join("pages"))?;
    let mut members = vec!["pages".to_owned(), "unify".to_owned()];
    let mut seen_pages = BTreeSet::new();
    let mut pages = "mod names;\n".to_owned();
    let mut features = BTreeMap::<String, BTreeSet<String>>::new();
    for commit in commits {
        let sources = work_dir.join(commit);
        old_commit::unpack(commit, &sources)?;
        // Workspaces cannot be nested.
        fs::remove_file(sources.join("Cargo.toml"))?;
        for package in ["examples", "examples/shop"] {
            if rename_package(&sources.join(package).join("Cargo.toml"), commit)? {
                members.push(format!("{commit}/{package}"));
            }
        }
        let mut has_pages = false;
        for file in WalkDir::new(&sources).sort_by_file_name() {
            let file = file?.into_path();
            let path = file.strip_prefix(&work_dir)?.to_string_lossy();
            if path.ends_with(".md") && fs::read_to_string(&file)?.contains("use lock_") {
                has_pages = true;
                // Many pages are the same in several releases.
                if !seen_pages.insert(fs::read(&file)?) {
                    continue;
                }
                let name = path.replace(|c: char| !c.is_ascii_alphanumeric(), "_").to_lowercase();
                pages += &format!("#[doc = include_str!(\"../{path}\")]\nmod of_{name} {{}}\n");
            }
            let parts: Vec<_> = path.split('/').collect();
            if let [_, "crates", name, "Cargo.toml"] = parts[..] {
                let manifest: Table = fs::read_to_string(&file)?.parse()?;
                let declared = manifest.get("features").and_then(|features| features.as_table());
                let names = declared.into_iter().flat_map(Table::keys).cloned();
                features.entry(name.to_owned()).or_default().extend(names);
            }
        }
        let has_examples = members.contains(&format!("{commit}/examples"));
        ensure!(has_examples && has_pages, "cannot find the examples or the documentation of {commit}");
    }
    let packages = workspace::packages()?;
    workspace::reset_dir(&work_dir.join("unify/tests"))?;
    fs::write(work_dir.join("unify/tests/empty.rs"), "")?;
    fs::write(work_dir.join("unify/Cargo.toml"), unifying_manifest(&packages))?;
    // A program can enable any feature that existed in its release.
    let mut manifest = PAGES_MANIFEST.to_owned();
    for package in packages.iter().filter(|package| package.is_publishable() && package.has_library()) {
        // No released program can use a newer crate, so its dependencies need not be compiled.
        if !features.contains_key(&package.name) && !COMPAT_PROGRAM.contains(&package.name.replace('-', "_"))
        {
            continue;
        }
        let features: Vec<_> = features.remove(&package.name).into_iter().flatten().collect();
        manifest += &format!("{} = {{ workspace = true, features = {features:?} }}\n", package.name);
    }
    for (name, text) in [("Cargo.toml", &*manifest), ("lib.rs", &pages), ("names.rs", COMPAT_PROGRAM)] {
        fs::write(work_dir.join("pages").join(name), text)?;
    }
    fs::write(work_dir.join("Cargo.toml"), workspace_manifest(members)?)?;
    fs::copy(workspace::root().join("Cargo.lock"), work_dir.join("Cargo.lock"))?;
    let check = "check --workspace --lib --bins --examples --manifest-path target/api/programs/Cargo.toml";
    // The usual target directory already contains most of the dependencies.
    let check = workspace::cargo(check.split(' ')).env("CARGO_TARGET_DIR", workspace::target());
    workspace::run_checked(&check, FAILURE)?;
    let flags =
        ["--test", "--edition=2024", "lib.rs"].into_iter().chain(libraries.iter().map(String::as_str));
    workspace::run_checked(&cmd("rustdoc", flags).dir(work_dir.join("pages")), FAILURE).map(drop)
}

/// Returns the manifest of a package that is never built, but enables the same features in third-party crates as
/// [`Features::All`](crate::util::artifacts::Features::All) does. Cargo can then reuse their builds.
fn unifying_manifest(packages: &[Package]) -> String {
    let mut uses = BTreeMap::<(&str, &str), Vec<&Dependency>>::new();
    let tested = packages.iter().filter(|package| package.name != "lock-sim");
    // Loom is only a dependency under its own `cfg`.
    let is_used = |dependency: &&Dependency| dependency.source.is_some() && dependency.name != "loom";
    for dependency in tested.flat_map(|package| &package.dependencies).filter(is_used) {
        // The workspace depends on two versions of `syn`, so the major version is part of the key.
        let major =
            dependency.req.split(['.', '^', '=', '>']).find(|part| !part.is_empty()).unwrap_or_default();
        uses.entry((&dependency.name, major)).or_default().push(dependency);
    }
    let mut manifest = "[package]\nname = \"unify\"\nedition = \"2024\"\n".to_owned();
    for ((name, major), uses) in uses {
        let kind = if uses[0].kind.as_deref() == Some("build") { "build-" } else { "" };
        manifest += &format!(
            "[{kind}dependencies.{name}-{major}]\npackage = {name:?}\nversion = {:?}\ndefault-features = {}\n\
             features = {:?}\n",
            uses[0].req,
            uses.iter().any(|dependency| dependency.uses_default_features),
            uses.iter().flat_map(|dependency| &dependency.features).collect::<Vec<_>>()
        );
    }
    manifest
}

/// Appends `commit` to a package's name to make it unique. Returns `false` if the package doesn't exist.
fn rename_package(manifest: &Path, commit: &str) -> Result<bool> {
    if !manifest.exists() {
        return Ok(false);
    }
    let text = fs::read_to_string(manifest)?;
    let text = text.replacen("\"\n", &format!("-{commit}\"\n"), 1);
    fs::write(manifest, text.replace("[lib]\n", "[lib]\nname = \"examples\"\n"))?;
    Ok(true)
}

/// Returns this workspace's manifest with different `members`. It allows deprecated names and unused code, because old
/// programs contain both.
fn workspace_manifest(members: Vec<String>) -> Result<String> {
    let mut manifest: Table = fs::read_to_string(workspace::root().join("Cargo.toml"))?.parse()?;
    let shared = manifest
        .get_mut("workspace")
        .and_then(Value::as_table_mut)
        .context("Cargo.toml has no [workspace] table")?;
    shared.remove("default-members");
    shared.insert("members".to_owned(), members.into());
    shared.insert(
        "lints".to_owned(),
        "rust = { deprecated = 'allow', unused = 'allow' }".parse::<Table>()?.into(),
    );
    let dependencies = shared.get_mut("dependencies").and_then(Value::as_table_mut);
    for (_, dependency) in dependencies.context("Cargo.toml has no [workspace.dependencies] table")? {
        if let Some(Value::String(path)) = dependency.get_mut("path") {
            *path = workspace::root().join(&*path).display().to_string();
        }
    }
    // Cargo warns about profile settings for packages that aren't in the workspace.
    if let Some(Value::Table(profiles)) = manifest.get_mut("profile") {
        profiles.remove("sim");
    }
    Ok(manifest.to_string().replace("[profile.dev.package.lock-model]\nopt-level = 1\n", ""))
}
