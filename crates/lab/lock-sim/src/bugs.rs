//! Mistakes planted in the locks, one at a time. A search that finds none of them proves nothing.
//!
//! `planted.toml` lists them. One in a script is planted by the simulated server. Those in Rust are all built into a
//! copy of the workspace, each behind a switch, so the shipped code knows nothing of them and one build serves all.
//! Races that the simulation cannot see are in the list too, each with the test that finds it.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::{locks::Lock, redis::scripts};

/// Whether this program is that of the copy.
const IS_COPY: bool = option_env!("LOCK_SIM_COPY").is_some();

/// A mistake: a text of the locks, and what stands there instead.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Planted {
    #[serde(flatten)]
    pub(crate) finder: Finder,
    #[serde(default)]
    rare: bool,
    /// A seed that has failed by this mistake, with which the search begins.
    pub(crate) seed: Option<u64>,
    /// The mistakes of which this is a part, if it is none by itself.
    #[serde(default)]
    pub(crate) part_of: Vec<String>,
    /// A file of Rust below `crates/`; `None` for the scripts.
    pub(crate) file: Option<PathBuf>,
    right: String,
    wrong: String,
}

/// What must find a mistake.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Finder {
    /// A search with this lock.
    Lock(Lock),
    /// A single test of one of the [`TESTED`] packages, by the arguments of `cargo test`.
    Test(String),
}

/// The packages whose tests find mistakes. Cargo gets all of them each time, so that it builds their libraries once.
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

impl Planted {
    /// Returns whether a search finds the mistake within seconds, and without another build.
    pub(crate) fn is_quick(&self) -> bool {
        !self.rare && self.file.is_none()
    }

    /// Returns whether this program can have the mistake.
    pub(crate) fn is_built_in(&self) -> bool {
        IS_COPY || self.file.is_none()
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns all mistakes by their names.
pub(crate) fn all() -> Result<BTreeMap<String, Planted>> {
    let list = Path::new(env!("CARGO_MANIFEST_DIR")).join("planted.toml");
    let read = || anyhow::Ok(toml::from_str(&fs::read_to_string(&list)?)?);
    read().with_context(|| format!("cannot read {}", list.display()))
}

/// Plants a mistake in all scripts that follow. One in Rust finds its name among the program's arguments by itself.
pub(crate) fn plant(planted: Planted) {
    if planted.file.is_none() {
        scripts::plant(planted.right, planted.wrong);
    }
}

/// Returns the text of a file with all its mistakes, each behind its switch.
fn with_mistakes(file: &Path, mut text: String, all: &BTreeMap<String, Planted>) -> Result<String> {
    for (name, planted) in all.iter().filter(|(_, one)| one.file.as_deref() == Some(file)) {
        let Planted { right, wrong, part_of, .. } = planted;
        let (count, file) = (text.matches(right).count(), file.display());
        ensure!(
            count == 1,
            "{name}: {right:?} must occur once in {file}, but occurs {count} times; update planted.toml"
        );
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

/// Builds the program with the mistakes in Rust, and has it do what this one was asked for. Returns whether that went
/// well.
pub(crate) fn run_copy() -> Result<bool> {
    let (root, all) = (root(), all()?);
    let copy = env::current_exe()?.ancestors().nth(2).context("no directory for builds")?.join("planted");
    let mut listing = Command::new("git");
    let listed = listing.args(["ls-files", "-coz", "--exclude-standard"]).current_dir(&root).output();
    let listed = listed.context("cannot run git")?;
    ensure!(listed.status.success(), "git lists no files in {}", root.display());
    for name in str::from_utf8(&listed.stdout)?.split_terminator('\0').map(Path::new) {
        // Git lists a deleted file until the next commit.
        let Ok(mut content) = fs::read(root.join(name)) else { continue };
        if let Some(file) =
            name.strip_prefix("crates").ok().filter(|_| name.extension() == Some("rs".as_ref()))
        {
            content = with_mistakes(file, String::from_utf8(content)?, &all)?.into_bytes();
        }
        // Cargo builds anew whatever was written.
        let to = copy.join(name);
        if fs::read(&to).ok().as_ref() != Some(&content) {
            fs::create_dir_all(to.parent().context("a file without a directory")?)?;
            fs::write(&to, content).with_context(|| format!("cannot write {}", to.display()))?;
        }
        // Builds run some of the files.
        fs::set_permissions(&to, fs::metadata(root.join(name))?.permissions())?;
    }
    println!("Building a copy with injected bugs in {}; the first build takes minutes", copy.display());
    let mut cargo = cargo("run", &copy);
    cargo.args(["--release", "--package", "lock-sim", "--"]).args(env::args_os().skip(1));
    let ended = cargo.env("LOCK_SIM_COPY", "1").status();
    Ok(ended.context("cannot run cargo")?.success())
}

/// Returns how a `test` of the copy fails by the mistake `name`, if it does. It must pass without the mistake.
pub(crate) fn failure_of(test: &str, name: &str) -> Result<Option<String>> {
    // The switch finds its name among the arguments, and the test program takes that for a filter which fits no test.
    let run = |switch: Option<&str>| {
        let mut cargo = cargo("test", &root());
        cargo.args(TESTED.map(|package| format!("--package={package}"))).args(test.split(' '));
        let told = cargo.arg("--").args(switch).output().context("cannot run cargo")?;
        let printed = String::from_utf8_lossy(&[told.stdout, told.stderr].concat()).into_owned();
        anyhow::Ok((told.status, printed))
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
    fn each_mistake_has_its_place() -> Result<()> {
        let all = all()?;
        let tests = sources(&TESTED, "rs")? + &sources(&["test/lock-conformance/src/register"], "rs")?;
        for (name, planted) in &all {
            ensure!(
                planted.part_of.iter().all(|whole| all.contains_key(whole)),
                "{name} is part of an unknown bug"
            );
            if let Some(file) = &planted.file {
                with_mistakes(file, fs::read_to_string(root().join("crates").join(file))?, &all)?;
            }
            match &planted.finder {
                Finder::Lock(lock) if planted.file.is_none() => {
                    let backend = if *lock == Lock::Redlock { "lock-redlock" } else { "lock-setnx" };
                    let scripts = sources(&["lock-redis", backend], "lua")?;
                    ensure!(
                        scripts.contains(&planted.right),
                        "{name}: no script contains {:?}",
                        planted.right
                    );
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
