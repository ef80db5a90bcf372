//! `cargo xtask tidy`: checks the repository's conventions.

mod commands;
mod cycles;
mod documents;
mod layers;
mod links;
mod messages;
mod packages;
mod readmes;
mod server_versions;
mod skeleton;
mod sources;
mod translations;

use std::{fmt, fs, path::Path};

use anyhow::{Context, Result, bail};
use walkdir::{DirEntry, WalkDir};

use crate::util::workspace;

const CHECKS: [fn(&Tree) -> Vec<Violation>; 11] = [
    sources::check,
    cycles::check,
    layers::check,
    skeleton::check,
    packages::check,
    documents::check,
    commands::check,
    links::check,
    readmes::check,
    messages::check,
    server_versions::check,
];

/// Checks that only warn, so that a contributor does not have to edit Chinese to get a green build.
const ADVISORY: [fn(&Tree) -> Vec<Violation>; 2] = [sources::check_width, translations::check];

/// The kinds of files that the checks read, besides licenses.
const EXTENSIONS: [&str; 6] = ["rs", "toml", "md", "yaml", "lua", "sql"];

pub(crate) fn run() -> Result<()> {
    let tree = Tree::read(workspace::root())?;
    ADVISORY.iter().flat_map(|check| check(&tree)).for_each(|warning| println!("warning: {warning}"));
    let violations: Vec<_> = CHECKS.iter().flat_map(|check| check(&tree)).collect();
    violations.iter().for_each(|violation| println!("{violation}"));
    let count = tree.files.len();
    if !violations.is_empty() {
        bail!("tidy: {count} files checked, {} violations; see above", violations.len());
    }
    println!("tidy: {count} files checked, no violations");
    Ok(())
}

/// The text files that are checked.
struct Tree {
    files: Vec<File>,
}

struct File {
    /// The path relative to the workspace root, with `/` as the separator.
    path: String,
    text: String,
}

/// The location of a broken rule, and how to fix it.
struct Violation {
    path: String,
    line: usize,
    advice: String,
}

impl Tree {
    fn read(root: &Path) -> Result<Self> {
        let mut files = Vec::new();
        for entry in WalkDir::new(root).sort_by_file_name().into_iter().filter_entry(is_source) {
            let entry = entry.context("cannot list the workspace")?;
            let extension = entry.path().extension().unwrap_or_default();
            let is_license = entry.file_name().to_string_lossy().starts_with("LICENSE");
            let is_text = is_license || EXTENSIONS.iter().any(|known| extension == *known);
            // A crate's licenses are symlinks to those of the workspace, and `Path::is_file` follows them.
            if entry.path().is_file() && is_text {
                let text = fs::read_to_string(entry.path())
                    .with_context(|| format!("cannot read {}", entry.path().display()))?;
                let path = entry.path().strip_prefix(root).expect("the walk began at the root");
                files.push(File { path: path.to_string_lossy().replace('\\', "/"), text });
            }
        }
        Ok(Self { files })
    }

    fn find(&self, path: &str) -> Option<&File> {
        self.files.iter().find(|file| file.path == path)
    }

    /// Returns a file that a check can't work without.
    fn require(&self, path: &str) -> &File {
        self.find(path).unwrap_or_else(|| panic!("tidy checks {path}, but it does not exist"))
    }

    fn documents(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| file.path.ends_with(".md"))
    }

    /// Returns the name and the directory of each crate under `crates/`, at any depth.
    fn crates(&self) -> impl Iterator<Item = (&str, &str)> {
        let dirs = self.files.iter().filter_map(|file| file.path.strip_suffix("/Cargo.toml"));
        dirs.filter(|dir| dir.starts_with("crates/")).filter_map(|dir| Some((dir.rsplit_once('/')?.1, dir)))
    }

    fn has_crate(&self, name: &str) -> bool {
        self.crates().any(|(known, _)| known == name)
    }
}

impl File {
    fn violation(&self, line: usize, advice: impl Into<String>) -> Violation {
        Violation { path: self.path.clone(), line, advice: advice.into() }
    }

    /// Returns each line of a Markdown file with its number and, inside a code block, the block's language. The opening
    /// fence counts as part of the block, and the closing fence is skipped.
    fn lines(&self) -> impl Iterator<Item = (usize, Option<&str>, &str)> {
        let mut language = None;
        self.text.lines().enumerate().filter_map(move |(index, line)| {
            let fence = line.trim_start().strip_prefix("```");
            if fence.is_some() {
                language = if language.is_some() { None } else { fence };
            }
            let is_closing_fence = fence.is_some() && language.is_none();
            (!is_closing_fence).then_some((index + 1, language, line))
        })
    }
}

/// Returns the inline code spans of a Markdown line.
fn inline_code(line: &str) -> impl Iterator<Item = &str> + Clone {
    line.split('`').skip(1).step_by(2)
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.advice)
    }
}

/// Returns `false` for build output and hidden files.
fn is_source(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy();
    entry.depth() == 0 || !(name.starts_with('.') || name == "target")
}

#[cfg(test)]
mod tests {
    use super::{ADVISORY, CHECKS, File, Tree, skeleton::BACKENDS};

    /// Adds `files` to a small valid tree, replacing any with the same path, and runs all checks. Returns the location
    /// of each violation as `path:line`.
    pub(super) fn violations_in(files: &[(&str, &str)]) -> Vec<String> {
        let versions = crate::setup::tested_versions();
        let manifest = "[package]\nexclude.workspace = true\n[lints]\nworkspace = true\n";
        let lib = "#![doc = include_str!(\"../README.md\")]\nfn a_test_that_is_there() {}\n";
        let valid = [
            ("ARCHITECTURE.md", "lock-a, a-lab\n| Test |\n| `a_test_that_is_there` |\n"),
            ("LICENSE-APACHE", "apache"),
            ("LICENSE-MIT", "mit"),
            ("README.md", "# Locks\n"),
            ("README.zh-CN.md", "# 锁\n"),
            ("crates/lab/a-lab/Cargo.toml", "[package]\npublish = false\n[lints]\nworkspace = true\n"),
            ("crates/lock-a/Cargo.toml", manifest),
            ("crates/lock-a/LICENSE-APACHE", "apache"),
            ("crates/lock-a/LICENSE-MIT", "mit"),
            ("crates/lock-a/README.md", ""),
            ("crates/lock-a/src/lib.rs", lib),
            ("docs/errors.md", "| message |\n| `is_there` |\n"),
            ("docs/runbook.md", "| log event |\n| `is_there` |\n"),
            ("docs/choosing.md", &versions),
        ];
        let merged =
            valid.iter().filter(|(path, _)| !files.iter().any(|(other, _)| path == other)).chain(files);
        let file = |(path, text): &(&str, &str)| File { path: (*path).to_owned(), text: (*text).to_owned() };
        let backends = BACKENDS.map(|name| file(&(&format!("crates/{name}/src/lib.rs"), "//! A backend.\n")));
        let tree = Tree { files: merged.map(file).chain(backends).collect() };
        let violations = CHECKS.iter().chain(&ADVISORY).flat_map(|check| check(&tree));
        violations.map(|violation| format!("{}:{}", violation.path, violation.line)).collect()
    }

    #[test]
    fn a_tidy_tree_has_no_violations() {
        assert_eq!(violations_in(&[]), [""; 0]);
    }

    #[test]
    fn build_output_and_hidden_files_are_skipped() {
        let root = tempfile::tempdir().unwrap();
        for path in ["crates/lab/a/Cargo.toml", "target/debug/built.rs", ".git/hidden.rs", "src/lib.rs"] {
            let file = root.path().join(path);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        let tree = Tree::read(root.path()).unwrap();
        let paths: Vec<_> = tree.files.iter().map(|file| file.path.as_str()).collect();
        assert_eq!(paths, ["crates/lab/a/Cargo.toml", "src/lib.rs"]);
        assert_eq!(tree.crates().collect::<Vec<_>>(), [("a", "crates/lab/a")]);
    }
}
