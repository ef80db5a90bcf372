//! `cargo xtask lower-bounds`: tests a copy of the workspace in which each direct dependency of the published crates
//! has the oldest version that they accept.

use std::{collections::BTreeMap, fs, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result, ensure};
use duct::cmd;
use test_cluster::KINDS;
use toml::{Table, Value};

use crate::{
    setup::{self, Consent},
    util::{
        progress::heading,
        workspace::{self, Package},
    },
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only check that Cargo can resolve these versions, without building anything
    #[arg(long)]
    resolve: bool,
    #[command(flatten)]
    consent: Consent,
}

/// The major, minor and patch numbers.
type Version = [u64; 3];

/// The AWS SDK and the ZooKeeper client require more than our bounds of these crates, so the whole workspace is tested
/// with these versions.
const RAISED_BOUNDS: [(&str, Version); 2] = [("pin-project-lite", [0, 2, 14]), ("tracing", [0, 1, 40])];

/// The manifest of an application that uses neither of them, and can therefore have the real bounds.
const APPLICATION: &str = r#"
workspace = {}
package = { name = "application", edition = "2024" }
lib = { path = "lib.rs" }
[dependencies.lock-any]
path = "../crates/lock-any"
default-features = false
features = ["file", "kube", "local", "mysql", "postgres", "redlock", "s3", "setnx"]
"#;

const CONFLICT: &str = "the lower bounds conflict, or one of them was yanked";
const TOO_OLD: &str = "a crate needs a newer dependency than it requires";

pub(crate) fn run(args: &Args) -> Result<()> {
    let packages = workspace::packages()?;
    let mut bounds = lower_bounds(&packages)?;
    let copy = workspace::target().join("lower-bounds");
    let cargo_in = |directory: &Path, arguments: &[&str], failure: &str| {
        let command = workspace::cargo_in(directory, arguments).env("CARGO_TARGET_DIR", copy.join("target"));
        let failure = format!("{failure}; see above, and repeat it in {}", directory.display());
        workspace::run_checked(&command, &failure).map(drop)
    };
    copy_workspace(&copy)?;
    pin_workspace(&copy, &packages, &bounds)?;
    let application = copy.join("application");
    fs::create_dir(&application)?;
    fs::write(application.join("Cargo.toml"), APPLICATION)?;
    fs::write(application.join("lib.rs"), "")?;
    fs::copy(copy.join("Cargo.lock"), application.join("Cargo.lock"))?;
    cargo_in(&application, &["update", "--workspace"], CONFLICT)?;
    if !args.resolve {
        heading("Building an application");
        cargo_in(&application, &["check"], TOO_OLD)?;
    }

    bounds.extend(RAISED_BOUNDS);
    pin_workspace(&copy, &packages, &bounds)?;
    let cargo = |arguments: &[&str], failure: &str| cargo_in(&copy, arguments, failure);
    cargo(&["update", "--workspace"], CONFLICT)?;
    if !args.resolve {
        // Without this, the suite would skip the backends whose servers are optional.
        let needs: Vec<_> = KINDS.iter().flat_map(|server| server.needs).copied().collect();
        setup::ensure(&needs, &args.consent)?;
        share_tools(&copy)?;
        heading("Building every feature");
        let check: Vec<&str> =
            ["check", "--all-features"].into_iter().chain(workspace::published_args(&packages)).collect();
        cargo(&check, TOO_OLD)?;
        heading("Conformance");
        cargo(&["xtask", "conformance"], "the conformance suite failed with the lower bounds")?;
    }
    let verdict = if args.resolve { "resolve" } else { "work" };
    println!("lower-bounds: the oldest accepted versions of {} dependencies {verdict}", bounds.len());
    Ok(())
}

/// Returns the oldest version of each third-party crate that any published crate accepts.
fn lower_bounds(packages: &[Package]) -> Result<BTreeMap<&str, Version>> {
    let mut bounds: BTreeMap<&str, Version> = BTreeMap::new();
    let dependencies =
        packages.iter().filter(|package| package.is_publishable()).flat_map(|it| &it.dependencies);
    for dependency in dependencies.filter(|it| it.path.is_none() && it.kind.as_deref() != Some("dev")) {
        let (name, requirement) = (dependency.name.as_str(), &dependency.req);
        let bound = lower_bound(requirement).with_context(|| {
            format!("require {name} with a version such as 1.2.3, instead of {requirement}")
        })?;
        bounds.entry(name).and_modify(|lowest| *lowest = bound.min(*lowest)).or_insert(bound);
    }
    ensure!(!bounds.is_empty(), "cannot find the dependencies of the published crates");
    Ok(bounds)
}

fn lower_bound(requirement: &str) -> Option<Version> {
    let first = requirement.split(',').next()?;
    let version = ["^", "~", "=", ">="].into_iter().find_map(|operator| first.strip_prefix(operator))?;
    version.split('.').map(|number| number.parse().ok()).collect::<Option<Vec<u64>>>()?.try_into().ok()
}

/// Replaces everything in `copy` except its target directory. Cargo reuses its builds, because file times are kept.
fn copy_workspace(copy: &Path) -> Result<()> {
    let sources = |directory: &Path| -> Result<Vec<_>> {
        let entries = fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?.into_iter();
        Ok(entries.filter(|entry| entry.file_name() != "target" && entry.file_name() != ".git").collect())
    };
    fs::create_dir_all(copy.join("target"))?;
    for old in sources(copy)? {
        if old.file_type()?.is_dir() { fs::remove_dir_all(old.path()) } else { fs::remove_file(old.path()) }?;
    }
    for source in sources(workspace::root())? {
        workspace::run_checked(&cmd!("cp", "-RPp", source.path(), copy), "cannot copy the workspace")?;
    }
    Ok(())
}

/// Makes the published crates in `copy` require exactly the versions in `bounds`.
fn pin_workspace(copy: &Path, packages: &[Package], bounds: &BTreeMap<&str, Version>) -> Result<()> {
    edit_manifest(&copy.join("Cargo.toml"), |manifest| {
        // The libraries that the lab compares us with require recent versions.
        if let Some(members) = manifest["workspace"]["members"].as_array_mut() {
            members.retain(|member| member.as_str() != Some("crates/lab/*"));
        }
        pin(manifest, bounds);
    })?;
    for package in packages.iter().filter(|package| package.is_publishable()) {
        let path = copy.join(package.manifest_path.strip_prefix(workspace::root())?);
        edit_manifest(&path, |manifest| pin(manifest, bounds))?;
    }
    Ok(())
}

/// Lets the copy use the servers that this workspace has downloaded.
fn share_tools(copy: &Path) -> Result<()> {
    let (tools, link) = (workspace::target().join("tools"), copy.join("target/tools"));
    fs::create_dir_all(&tools)?;
    if !link.exists() {
        symlink(tools, link).context("cannot link the servers into the copy")?;
    }
    Ok(())
}

fn edit_manifest(path: &Path, edit: impl FnOnce(&mut Table)) -> Result<()> {
    let mut manifest: Table = fs::read_to_string(path)?.parse()?;
    edit(&mut manifest);
    fs::write(path, manifest.to_string()).with_context(|| format!("cannot write {}", path.display()))
}

/// Makes a manifest, or a part of it, require exactly the versions in `bounds`.
fn pin(table: &mut Table, bounds: &BTreeMap<&str, Version>) {
    for (key, inner) in table.iter_mut().filter_map(|(key, value)| Some((key, value.as_table_mut()?))) {
        if key != "dependencies" && key != "build-dependencies" {
            pin(inner, bounds);
            continue;
        }
        for (name, dependency) in inner.iter_mut() {
            let requirement =
                if dependency.is_str() { Some(dependency) } else { dependency.get_mut("version") };
            if let (Some(requirement), Some([major, minor, patch])) = (requirement, bounds.get(name.as_str()))
            {
                *requirement = Value::String(format!("={major}.{minor}.{patch}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_version_is_a_lower_bound() {
        for requirement in ["^0.24.1", "=0.24.1", ">=0.24.1, <0.26"] {
            assert_eq!(lower_bound(requirement), Some([0, 24, 1]), "{requirement}");
        }
        for requirement in ["^0.24", "*", ">0.24.1", "<0.26.0"] {
            assert_eq!(lower_bound(requirement), None, "{requirement}");
        }
    }

    #[test]
    fn requirements_are_pinned_in_every_table_except_those_of_tests() {
        let manifest = |requirement: &str| -> Table {
            let text = format!(
                "workspace.dependencies = {{ a = '{requirement}', other = '1' }}\n\
                 dependencies.a.workspace = true\n\
                 target.unix.dependencies.a = {{ version = '{requirement}', optional = true }}\n\
                 dev-dependencies.a = '1'"
            );
            text.parse().unwrap()
        };
        let mut table = manifest("1.2.3");
        pin(&mut table, &[("a", [1, 2, 3])].into());
        assert_eq!(table, manifest("=1.2.3"));
    }
}
