//! Injects bugs into the locks, one at a time, to prove that the search can find them.
//!
//! `planted.toml` lists the bugs. The simulated server injects those in Lua scripts. Those in Rust are all compiled
//! into a copy of the workspace, each behind a switch, so the shipped code is unaffected and one build is enough. The
//! list also has races that the simulation can't find, each with a test that does.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::{locks::Lock, redis::scripts};

/// Whether this binary was built from the copy of the workspace.
const IS_COPY: bool = option_env!("LOCK_SIM_COPY").is_some();

/// A bug that is injected by replacing the source text `right` with `wrong`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Bug {
    #[serde(flatten)]
    pub(crate) finder: Finder,
    #[serde(default)]
    rare: bool,
    /// A seed that has found this bug. The search starts with it.
    pub(crate) seed: Option<u64>,
    /// The bugs that include this change, if it isn't a bug by itself.
    #[serde(default)]
    pub(crate) part_of: Vec<String>,
    /// A Rust file relative to `crates/`, or `None` for the Lua scripts.
    pub(crate) file: Option<PathBuf>,
    right: String,
    wrong: String,
}

/// The check that must find a bug.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Finder {
    /// A search with this lock.
    Lock(Lock),
    /// A single test in one of the [`TESTED`] packages, given as arguments for `cargo test`.
    Test(String),
}

/// The packages whose tests find bugs. All are passed to Cargo each time, so that it builds their libraries only once.
const TESTED: [&str; 10] = [
    "lock-core",
    "lock-etcd",
    "lock-kube",
    "lock-object",
    "lock-postgres",
    "lock-redlock",
    "lock-register",
    "lock-setnx",
    "lock-sharded",
    "lock-zk",
];

impl Bug {
    /// Returns whether a search finds the bug within seconds, and without another build.
    pub(crate) fn is_quick(&self) -> bool {
        !self.rare && self.file.is_none()
    }

    /// Returns whether this binary can inject the bug.
    pub(crate) fn is_built_in(&self) -> bool {
        IS_COPY || self.file.is_none()
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns all bugs by name.
pub(crate) fn all() -> Result<BTreeMap<String, Bug>> {
    let list = Path::new(env!("CARGO_MANIFEST_DIR")).join("planted.toml");
    let read = || anyhow::Ok(toml::from_str(&fs::read_to_string(&list)?)?);
    read().with_context(|| format!("cannot read {}", list.display()))
}

/// Injects a bug into all scripts that are loaded from now on. A bug in Rust enables itself when its name is among the
/// command-line arguments.
pub(crate) fn inject(bug: Bug) {
    if bug.file.is_none() {
        scripts::inject(bug.right, bug.wrong);
    }
}

/// Returns the text of a file with all its bugs, each behind its switch.
fn with_bugs(file: &Path, mut text: String, all: &BTreeMap<String, Bug>) -> Result<String> {
    for (name, bug) in all.iter().filter(|(_, bug)| bug.file.as_deref() == Some(file)) {
        let Bug { right, wrong, part_of, .. } = bug;
        let count = text.matches(right).count();
        let file = file.display();
        ensure!(
            count == 1,
            "{name}: {right:?} must occur once in {file}, but occurs {count} times; update planted.toml"
        );
        ensure!(!right.ends_with(';'), "{name}: {right:?} must be an expression; remove its semicolon");
        let names: Vec<_> = part_of.iter().chain([name]).collect();
        let switched = format!(
            r#"std::convert::identity({{
                static IS_ON: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
                let is_named = |word: String| {names:?}.contains(&word.trim_start_matches("--plant="));
                if *IS_ON.get_or_init(|| std::env::args().any(is_named)) {{ {wrong} }} else {{ {right} }}
            }})"#
        );
        text = text.replace(right, &switched);
    }
    Ok(text)
}

/// Builds the simulator with the Rust bugs, and runs it with the same arguments. Returns whether it succeeded.
pub(crate) fn run_copy() -> Result<bool> {
    let root = root();
    let all = all()?;
    let copy = env::current_exe()?.ancestors().nth(2).context("no directory for builds")?.join("planted");
    let mut git = Command::new("git");
    let output = git.args(["ls-files", "-coz", "--exclude-standard"]).current_dir(&root).output();
    let output = output.context("cannot run git")?;
    ensure!(output.status.success(), "git lists no files in {}", root.display());
    for name in str::from_utf8(&output.stdout)?.split_terminator('\0').map(Path::new) {
        // Git lists a deleted file until the next commit.
        let Ok(mut content) = fs::read(root.join(name)) else { continue };
        if let Some(file) =
            name.strip_prefix("crates").ok().filter(|_| name.extension() == Some("rs".as_ref()))
        {
            content = with_bugs(file, String::from_utf8(content)?, &all)?.into_bytes();
        }
        // Only write files that changed, because Cargo rebuilds any file that was written.
        let destination = copy.join(name);
        if fs::read(&destination).ok().as_ref() != Some(&content) {
            fs::create_dir_all(destination.parent().context("a file without a directory")?)?;
            fs::write(&destination, content)
                .with_context(|| format!("cannot write {}", destination.display()))?;
        }
        // The build executes some of the files.
        fs::set_permissions(&destination, fs::metadata(root.join(name))?.permissions())?;
    }
    println!("Building a copy with injected bugs in {}; the first build takes minutes", copy.display());
    let mut cargo = cargo("run", &copy);
    cargo.args(["--profile", "sim", "--package", "lock-sim", "--"]).args(env::args_os().skip(1));
    let status = cargo.env("LOCK_SIM_COPY", "1").status();
    Ok(status.context("cannot run cargo")?.success())
}

/// Returns the output of `test` if it fails with the bug `name`. The test must pass without the bug.
pub(crate) fn failure_of(test: &str, name: &str) -> Result<Option<String>> {
    // The switch finds its name among the arguments. The test harness treats it as a filter that matches no test.
    let run = |switch: Option<&str>| {
        let mut cargo = cargo("test", &root());
        cargo.args(TESTED.map(|package| format!("--package={package}"))).args(test.split(' '));
        let output = cargo.arg("--").args(switch).output().context("cannot run cargo")?;
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        anyhow::Ok((output.status, printed))
    };
    // Several packages can have a test of this name, and all of them have to pass.
    let (status, without) = run(None)?;
    ensure!(
        status.success() && without.contains("ok. 1 passed"),
        "{name}: its test is missing, or fails even without the injected bug:\n{without}"
    );
    let (_, with) = run(Some(name))?;
    let printed = with.split_once(" stdout ----").filter(|_| with.contains("FAILED. 0 passed; 1 failed"));
    Ok(printed.map(|(_, rest)| rest.split("\nfailures:").next().unwrap_or(rest).trim().to_owned()))
}

fn cargo(command: &str, workspace: &Path) -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args([command, "--quiet", "--target-dir", "target"]).current_dir(workspace);
    cargo
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the concatenated files below `paths` that have this extension. The paths are relative to `crates/`.
    fn sources(paths: &[&str], extension: &str) -> Result<String> {
        let mut text = String::new();
        for file in paths.iter().flat_map(|path| walkdir::WalkDir::new(root().join("crates").join(path))) {
            let path = file?.into_path();
            if path.extension() == Some(extension.as_ref()) {
                text += &fs::read_to_string(path)?;
            }
        }
        Ok(text)
    }

    /// Finds outdated entries immediately, and not only in the weekly search.
    #[test]
    fn every_injected_bug_matches_the_source() -> Result<()> {
        let all = all()?;
        let directories =
            TESTED.map(|name| if name == "lock-register" { "shared/lock-register" } else { name });
        let tests = sources(&directories, "rs")? + &sources(&["test/lock-conformance/src/register"], "rs")?;
        for (name, bug) in &all {
            ensure!(
                bug.part_of.iter().all(|parent| all.contains_key(parent)),
                "{name} is part of an unknown bug"
            );
            if let Some(file) = &bug.file {
                with_bugs(file, fs::read_to_string(root().join("crates").join(file))?, &all)?;
            }
            match &bug.finder {
                Finder::Lock(lock) if bug.file.is_none() => {
                    let backend =
                        if lock.name().starts_with("redlock") { "lock-redlock" } else { "lock-setnx" };
                    let scripts = sources(&["shared/lock-redis-common", backend], "lua")?;
                    ensure!(scripts.contains(&bug.right), "{name}: no script contains {:?}", bug.right);
                }
                Finder::Lock(_) => {}
                Finder::Test(arguments) => {
                    let test = arguments.rsplit([' ', ':']).next().unwrap_or_default();
                    ensure!(tests.contains(&format!("fn {test}")), "{name}: no test starts with {test}");
                }
            }
        }
        Ok(())
    }
}
