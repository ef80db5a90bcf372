//! Extracts the programs of released commits from Git, and compiles them against the current crates.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use duct::cmd;
use toml::{Table, Value};
use walkdir::WalkDir;

use crate::util::{
    old_commit,
    workspace::{self, Package},
};

const COMPAT_PROGRAM: &str = "xtask/src/api/compat_program.rs";

const FAILURE: &str = "code written for an earlier release no longer compiles (see above); keep old names as \
                       deprecated aliases in the crate's deprecated.rs, and don't move them behind a new feature";

/// Compiles the examples and the documentation's code from all `commits`, as well as `compat_program.rs`.
pub(super) fn check(commits: &[&str], libraries: &[String]) -> Result<()> {
    let work_dir = workspace::target().join("api/programs");
    workspace::reset_dir(&work_dir)?;
    let rustc = Rustc { work_dir: &work_dir, libraries };
    rustc.check(&workspace::root().join(COMPAT_PROGRAM), &["--crate-type=lib"])?;
    let packages = workspace::packages()?;
    let mut seen = Seen::default();
    let mut pages = String::new();
    for commit in commits {
        println!("Checking the programs of {commit}");
        let sources = work_dir.join(commit);
        old_commit::unpack(commit, &sources)?;
        check_features(&sources, &packages).with_context(|| format!("cannot upgrade from {commit}"))?;
        check_examples(&sources.join("examples"), &rustc, &mut seen)?;
        let mut has_pages = false;
        for file in files(&sources, usize::MAX, "md")? {
            let has_code = fs::read_to_string(&file)?.contains("use lock_");
            has_pages |= has_code;
            if has_code && seen.insert(&[&file])? {
                let path = file.strip_prefix(&work_dir)?.to_string_lossy();
                let name = path.replace(|c: char| !c.is_ascii_alphanumeric(), "_").to_lowercase();
                pages += &format!("#[doc = include_str!({path:?})]\nmod of_{name} {{}}\n");
            }
        }
        ensure!(has_pages, "cannot find the documentation of {commit}");
    }
    fs::write(work_dir.join("pages.rs"), pages)?;
    let flags =
        ["--test", "--edition=2024", "pages.rs"].into_iter().chain(libraries.iter().map(String::as_str));
    workspace::run_checked(&cmd("rustdoc", flags).dir(&work_dir), FAILURE).map(drop)
}

/// Returns the features of each published crate in `sources`.
pub(super) fn features(sources: &Path) -> Result<BTreeMap<String, Vec<String>>> {
    let mut features = BTreeMap::new();
    for file in files(&sources.join("crates"), 2, "toml")?.iter().filter(|file| file.ends_with("Cargo.toml"))
    {
        let manifest: Table = fs::read_to_string(file)?.parse()?;
        if manifest["package"].get("publish") == Some(&Value::Boolean(false)) {
            continue;
        }
        let name = manifest["package"]["name"].as_str().context("a package has no name")?;
        let declared = manifest.get("features").and_then(Value::as_table).into_iter().flat_map(Table::keys);
        features.insert(name.to_owned(), declared.cloned().collect());
    }
    Ok(features)
}

/// Fails unless every published crate in `sources` still exists, with all of its features.
fn check_features(sources: &Path, packages: &[Package]) -> Result<()> {
    for (name, features) in features(sources)? {
        let current = packages.iter().find(|package| package.name == name);
        let current = current.with_context(|| format!("the crate {name} no longer exists"))?;
        for feature in &features {
            ensure!(
                current.features.contains_key(feature),
                "{name} no longer has the feature `{feature}`; keep it, even if it has no effect"
            );
        }
    }
    Ok(())
}

fn check_examples(examples: &Path, rustc: &Rustc<'_>, seen: &mut Seen) -> Result<()> {
    let library = examples.join("lib.rs");
    rustc.check(&library, &["--crate-type=lib", "--crate-name=examples"])?;
    for example in files(examples, 1, "rs")? {
        if example != library && seen.insert(&[&example, &library])? {
            rustc.check(&example, &["--extern=examples=libexamples.rmeta"])?;
        }
    }
    // The first releases have no shop.
    let shop = examples.join("shop");
    if shop.exists() && seen.insert(&files(&shop.join("src"), usize::MAX, "rs")?)? {
        rustc.check(&shop.join("src/main.rs"), &[])?;
    }
    Ok(())
}

/// Returns the files with `extension` that are at most `depth` levels below `directory`. Fails if there are none.
fn files(directory: &Path, depth: usize, extension: &str) -> Result<Vec<PathBuf>> {
    let entries = WalkDir::new(directory).max_depth(depth).sort_by_file_name().into_iter();
    let mut files = entries.map(|entry| Ok(entry?.into_path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension() == Some(extension.as_ref()));
    ensure!(!files.is_empty(), "{} has no .{extension} files", directory.display());
    Ok(files)
}

struct Rustc<'a> {
    work_dir: &'a Path,
    libraries: &'a [String],
}

impl Rustc<'_> {
    /// Checks a crate as `cargo check` does. Old programs contain deprecated names and unused code.
    fn check(&self, root: &Path, flags: &[&str]) -> Result<()> {
        let root = root.to_string_lossy();
        let arguments = [&root, "--edition=2024", "--emit=metadata", "--allow=deprecated", "--allow=unused"];
        let arguments =
            arguments.iter().chain(flags).copied().chain(self.libraries.iter().map(String::as_str));
        workspace::run_checked(&cmd("rustc", arguments).dir(self.work_dir), FAILURE).map(drop)
    }
}

/// The source code that was already checked. Most of it is the same in several releases.
#[derive(Default)]
struct Seen(BTreeSet<Vec<Vec<u8>>>);

impl Seen {
    /// Records the contents of a program's files, and returns whether the program is new.
    fn insert(&mut self, files: &[impl AsRef<Path>]) -> Result<bool> {
        Ok(self.0.insert(files.iter().map(fs::read).collect::<Result<_, _>>()?))
    }
}
