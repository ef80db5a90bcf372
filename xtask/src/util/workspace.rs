//! The packages and directories of this workspace, and helpers for running cargo.

use std::{
    env,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::Output,
    sync::LazyLock,
};

use anyhow::{Context, Result, ensure};
use duct::{Expression, cmd};
use serde::Deserialize;
use test_cluster::{Kind, tools};

/// A package of the workspace, as reported by `cargo metadata`.
#[derive(Debug, Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) manifest_path: PathBuf,
    pub(crate) targets: Vec<Target>,
    pub(crate) dependencies: Vec<Dependency>,
    /// The registries that it can be published to. `None` allows all of them.
    publish: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// The version requirement, such as `^1.2.3`.
    pub(crate) req: String,
    /// `dev`, `build`, or `None` for a normal dependency.
    pub(crate) kind: Option<String>,
    /// `None` unless it is a crate of this workspace.
    pub(crate) path: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) kind: Vec<String>,
    /// Whether a plain `cargo test` runs it.
    pub(crate) test: bool,
}

/// When a test runs. Each tier includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// `cargo xtask test-all`
    Fast,
    /// `cargo xtask test-all --full`
    Full,
    /// `cargo xtask conformance --backend`, which CI runs once a week.
    Weekly,
}

impl Target {
    /// Returns the flag with which `cargo test` selects this target, unless it is an example or a benchmark.
    pub(crate) fn flag(&self) -> Option<String> {
        match self.kind.first()?.as_str() {
            "lib" => Some("--lib".to_owned()),
            kind @ ("bin" | "test") => Some(format!("--{kind}={}", self.name)),
            _ => None,
        }
    }

    /// Returns whether a test needs the optional `server`. That is shown by a suffix, as in `integration_s3`.
    pub(crate) fn needs(&self, server: &Kind) -> bool {
        self.name.rsplit('_').next() == Some(server.name)
    }
}

impl Package {
    pub(crate) fn is_publishable(&self) -> bool {
        self.publish.as_ref().is_none_or(|registries| !registries.is_empty())
    }

    /// Returns whether the package is in `crates/lab`, which a plain `cargo test` skips.
    pub(crate) fn is_in_lab(&self) -> bool {
        self.manifest_path.starts_with(root().join("crates/lab"))
    }

    pub(crate) fn has_library(&self) -> bool {
        self.targets.iter().any(|target| target.kind.iter().any(|kind| kind.ends_with("lib")))
    }

    /// Returns the names of the integration tests.
    pub(crate) fn tests(&self) -> impl Iterator<Item = &str> {
        self.targets.iter().filter(|t| t.kind == ["test"]).map(|t| t.name.as_str())
    }
}

/// Returns the cargo arguments that select the published packages.
pub(crate) fn published_args(packages: &[Package]) -> impl Iterator<Item = &str> {
    let published = packages.iter().filter(|package| package.is_publishable());
    published.flat_map(|package| ["--package", &package.name])
}

pub(crate) fn root() -> &'static Path {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(tools::workspace_root);
    &ROOT
}

/// Returns the directory in which the commands store their output.
pub(crate) fn target() -> PathBuf {
    root().join("target")
}

/// Makes `dir` an empty directory.
pub(crate) fn reset_dir(dir: &Path) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}

pub(crate) fn packages() -> Result<Vec<Package>> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }
    let command = cargo(["metadata", "--no-deps", "--format-version", "1"]).stdout_capture();
    let json = run_checked(&command, "cargo metadata failed; see above, and check the Cargo.toml files")?;
    let metadata: Metadata =
        serde_json::from_slice(&json.stdout).context("cannot parse the output of cargo metadata")?;
    Ok(metadata.packages)
}

/// Calls the cargo that runs this program, in the workspace's root.
pub(crate) fn cargo<W: Into<OsString>>(arguments: impl IntoIterator<Item = W>) -> Expression {
    cargo_in(root(), arguments)
}

/// Like [`cargo`], but in another directory.
pub(crate) fn cargo_in<W: Into<OsString>>(
    directory: &Path,
    arguments: impl IntoIterator<Item = W>,
) -> Expression {
    without_package_variables(cmd(cargo_program(), arguments)).dir(directory)
}

/// Calls [`cargo`] at the lowest priority, so that it gets little more than the CPU time that is otherwise idle.
pub(crate) fn cargo_when_idle(arguments: &[String]) -> Expression {
    let prefix: [String; 3] = ["-n".to_owned(), "19".to_owned(), cargo_program()];
    without_package_variables(cmd("nice", prefix.iter().chain(arguments))).dir(root())
}

fn cargo_program() -> String {
    env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned())
}

/// Removes the variables that cargo set for this package. They would make cargo rebuild `ring` and everything that
/// depends on it whenever you alternate between `cargo xtask` and `cargo`.
fn without_package_variables(command: Expression) -> Expression {
    let is_set_by_cargo =
        |name: &String| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    let variables = env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(is_set_by_cargo);
    variables.fold(command, |command, name| command.env_remove(name))
}

/// Runs a command to completion. If it fails, the error is just `failure`, because the command prints the details.
pub(crate) fn run_checked(command: &Expression, failure: &str) -> Result<Output> {
    // The message omits the command's arguments, which may contain a password.
    let output = command.unchecked().run().context("cannot start a program")?;
    ensure!(output.status.success(), "{failure}");
    Ok(output)
}

/// Returns whether `program` is installed.
pub(crate) fn is_installed(program: &str) -> bool {
    cmd!(program, "--version").stdout_null().stderr_null().run().is_ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use super::{Package, Target, packages};

    /// `cargo test --test NAME` selects the tests of that name in all packages, so `test-all` would run the lab's.
    #[test]
    fn no_test_in_the_lab_has_the_name_of_one_outside_it() {
        let packages: Vec<Package> = packages().unwrap();
        let [lab, others]: [BTreeSet<&str>; 2] = [true, false].map(|is_in_lab| {
            packages
                .iter()
                .filter(|package| package.is_in_lab() == is_in_lab)
                .flat_map(Package::tests)
                .collect()
        });
        assert!(lab.is_disjoint(&others), "rename these tests in the lab: {:?}", &lab & &others);
    }

    pub(crate) fn package(name: &str, tests: &[&str], is_publishable: bool) -> Package {
        let target =
            |name: &&str| Target { name: (*name).to_owned(), kind: vec!["test".to_owned()], test: true };
        Package {
            name: name.to_owned(),
            manifest_path: format!("/crates/{name}/Cargo.toml").into(),
            targets: tests.iter().map(target).collect(),
            dependencies: Vec::new(),
            publish: (!is_publishable).then(Vec::new),
        }
    }
}
