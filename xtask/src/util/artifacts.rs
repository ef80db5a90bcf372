//! Builds test binaries and examples with one call of cargo, and finds their paths so that they can be run directly.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::util::workspace::{self, Target};

/// The packages and features for building tests, examples and the fault lab.
///
/// Cargo compiles a dependency again whenever the selected packages enable different features in it. The commands that
/// `.ci/run` calls therefore select the same packages, and choose what to build with flags such as `--test`. A test in
/// the lab must not have the same name as one outside it, because that flag would select both.
///
/// The simulation is excluded because it makes `rustix` call libc. The tests must make system calls directly, as users'
/// programs do.
pub(crate) const ALL: [&str; 4] = ["--workspace", "--exclude", "lock-sim", "--all-features"];

/// A program that cargo built.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Program {
    /// The target that it was built from.
    pub(crate) name: String,
    /// `lib`, `bin` or `test`.
    pub(crate) kind: String,
    /// Whether this is a test binary. When cargo builds a package's tests, it also builds its ordinary binaries.
    pub(crate) is_test: bool,
    pub(crate) path: PathBuf,
    pub(crate) manifest: PathBuf,
}

impl Program {
    /// The directory of its package, in which cargo would run it.
    pub(crate) fn package_dir(&self) -> &Path {
        self.manifest.parent().expect("a manifest is in a directory")
    }
}

/// Runs a cargo build command, and returns the programs that it built. Cargo shows its own progress.
pub(crate) fn build<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<Vec<Program>> {
    let arguments = arguments.into_iter().chain(["--message-format", "json-render-diagnostics"]);
    let built = workspace::run_checked(
        &workspace::cargo(arguments).stdout_capture(),
        "the build failed; see the errors above",
    )?;
    programs(&String::from_utf8_lossy(&built.stdout))
}

/// Like [`build`], but only returns the path of the program called `name`.
pub(crate) fn build_one<'a>(name: &str, arguments: impl IntoIterator<Item = &'a str>) -> Result<PathBuf> {
    let program = build(arguments)?.into_iter().find(|program| program.name == name);
    Ok(program.with_context(|| format!("cargo built no {name}"))?.path)
}

/// Extracts the executables from cargo's JSON messages.
fn programs(messages: &str) -> Result<Vec<Program>> {
    #[derive(Deserialize)]
    struct Message {
        manifest_path: Option<PathBuf>,
        target: Option<Target>,
        profile: Option<Profile>,
        executable: Option<PathBuf>,
    }
    #[derive(Deserialize)]
    struct Profile {
        test: bool,
    }
    let mut programs = Vec::new();
    for line in messages.lines() {
        let message: Message = serde_json::from_str(line).context("cannot parse the output of cargo")?;
        let Message { manifest_path, target, profile, executable } = message;
        if let (Some(manifest), Some(target), Some(path)) = (manifest_path, target, executable) {
            let kind = target.kind.into_iter().next().unwrap_or_default();
            let is_test = profile.is_some_and(|profile| profile.test);
            programs.push(Program { name: target.name, kind, is_test, path, manifest });
        }
    }
    Ok(programs)
}

#[cfg(test)]
mod tests {
    use super::{Program, programs};

    #[test]
    fn programs_are_found_among_libraries_and_other_messages() {
        let messages = r#"{"reason":"compiler-artifact","manifest_path":"/w/a/Cargo.toml","target":{"kind":["lib"],"name":"a","test":true},"executable":null}
{"reason":"compiler-artifact","manifest_path":"/w/a/Cargo.toml","target":{"kind":["test"],"name":"fifo","test":true},"profile":{"test":true},"executable":"/t/fifo-1"}
{"reason":"build-script-executed","package_id":"b"}
{"reason":"build-finished","success":true}
"#;
        let fifo = Program {
            name: "fifo".to_owned(),
            kind: "test".to_owned(),
            is_test: true,
            path: "/t/fifo-1".into(),
            manifest: "/w/a/Cargo.toml".into(),
        };
        assert_eq!(fifo.package_dir().to_str(), Some("/w/a"));
        assert_eq!(programs(messages).unwrap(), [fifo]);
    }
}
