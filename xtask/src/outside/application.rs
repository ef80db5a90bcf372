//! An existing application with older dependencies and its own TLS, to which our crates are added.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use duct::Expression;

use super::run_checked;
use crate::{servers::ProvidedServers, util::workspace};

const MANIFEST: &str = include_str!("manifest.toml");
const PROGRAM: &str = include_str!("program.rs");

/// The URL in the README's quick start.
const QUICK_START_URL: &str = "redis://127.0.0.1:6379";

/// Where the application gets our crates.
pub(super) enum Origin {
    /// The name and the directory of each unpacked package.
    Packages(Vec<(String, PathBuf)>),
    /// The URL of the repository.
    Git(String),
}

pub(super) struct Application {
    directory: PathBuf,
    origin: Origin,
}

impl Application {
    /// Creates the application without our crates. Its programs are `quick_start` and `own_tls`.
    pub(super) fn create(directory: PathBuf, origin: Origin, redis_url: &str) -> Result<Self> {
        workspace::reset_dir(&directory)?;
        let programs = directory.join("src/bin");
        fs::create_dir_all(&programs)?;
        fs::write(programs.join("quick_start.rs"), quick_start()?.replace(QUICK_START_URL, redis_url))?;
        fs::write(programs.join("own_tls.rs"), PROGRAM)?;
        let mut manifest = MANIFEST.to_owned();
        if let Origin::Packages(packages) = &origin {
            manifest += "\n[patch.crates-io]\n";
            manifest.extend(packages.iter().map(|(name, path)| format!("{name}.path = {path:?}\n")));
        }
        fs::write(directory.join("Cargo.toml"), manifest)?;
        Ok(Self { directory, origin })
    }

    /// Adds one of our crates, or more of its features.
    pub(super) fn add(&self, name: &str, features: &str) -> Result<()> {
        let source = match &self.origin {
            Origin::Git(url) => format!("--git={url}"),
            Origin::Packages(packages) => {
                let (_, path) =
                    packages.iter().find(|(known, _)| known == name).context("no such package")?;
                format!("--path={}", path.display())
            }
        };
        run_checked("cargo add", self.cargo(&["add", "--quiet", &source, name, "--features", features]))
    }

    /// Runs a program. `command` is its name, followed by its arguments.
    pub(super) fn run(&self, command: &[&str], servers: &ProvidedServers) -> Result<()> {
        let cargo = self.cargo(&[&["run", "--quiet", "--bin"], command].concat());
        run_checked(command[0], servers.configure(cargo))
    }

    fn cargo(&self, arguments: &[&str]) -> Expression {
        let target = self.directory.with_file_name("target");
        workspace::cargo_in(&self.directory, arguments).env("CARGO_TARGET_DIR", target)
    }
}

/// Returns the first program in the README.
fn quick_start() -> Result<String> {
    let readme = fs::read_to_string(workspace::root().join("README.md"))?;
    let program = readme.split("```").find_map(|block| block.strip_prefix("rust,no_run"));
    let program = program.filter(|program| program.contains(QUICK_START_URL));
    Ok(program.context("cannot find the quick start in README.md")?.to_owned())
}
