//! Describes the software that tests need besides Rust, so that `cargo xtask setup` can look for it and download it.
//!
//! The module of each server defines its own [`Need`], and lists it in its [`Kind`](crate::Kind).

use std::{
    env,
    ffi::OsString,
    process::{Command, Output},
};

use anyhow::{Context, Error, Result, ensure};

use crate::tools::{self, Executable, Tool, Version};

/// Software that must be on this machine.
#[derive(Debug)]
pub struct Need {
    /// Its name in messages.
    pub what: &'static str,
    /// Looks for it, without downloading anything.
    pub find: fn() -> Lookup,
    /// The packages that contain it.
    pub packages: Packages,
    /// Which variable to set instead of installing it, and to what. In messages, this follows the words "or set".
    pub instead: &'static str,
}

/// Where software comes from.
#[derive(Clone, Copy, Debug)]
pub enum Packages {
    /// The package manager of the system.
    System {
        /// The packages of Debian and Ubuntu.
        debian: &'static [&'static str],
        /// The Homebrew formula.
        brew: &'static str,
    },
    /// These packages of Debian and Ubuntu. Homebrew has no equivalent.
    Debian(&'static [&'static str]),
    /// These packages of conda-forge, as `name=version`. Installing them requires `micromamba`, which not everyone has,
    /// so a server that needs them is [optional](crate::Kind::is_optional).
    Conda(&'static [&'static str]),
}

/// The result of looking for software.
#[derive(Debug)]
pub enum Lookup {
    /// Its version, if it reports one, and its path.
    Found(String),
    /// Downloading it would help.
    Missing(Error),
    /// Downloading it would not help, because a variable or `PATH` takes precedence and leads to something that doesn't
    /// run.
    Broken(Error),
}

/// Slows down the disk of a server, for fault injection. Linux only.
pub const STRACE: Need = Need {
    what: "strace",
    find: || find_tool(&tools::STRACE),
    packages: Packages::System { debian: &["strace"], brew: "strace" },
    instead: "STRACE_BIN to the path of the strace binary",
};

impl Need {
    /// Returns its Debian packages, or nothing if it comes from elsewhere.
    #[must_use]
    pub fn debian(&self) -> &'static [&'static str] {
        match self.packages {
            Packages::System { debian, .. } | Packages::Debian(debian) => debian,
            Packages::Conda(_) => &[],
        }
    }
}

/// Looks for `tool`, and checks that it runs.
pub(crate) fn find_tool(tool: &Tool) -> Lookup {
    match tools::find(tool) {
        Ok(found) => check_runs(&found, "--version"),
        Err(error) => not_found(error, &[tool.env]),
    }
}

/// Looks for all of `wanted`, without running them.
pub(crate) fn find_tools(wanted: &[Tool]) -> Lookup {
    let mut paths: Vec<String> = Vec::new();
    for tool in wanted {
        match tools::find(tool) {
            Ok(found) => paths.push(found.path.display().to_string()),
            Err(error) => return not_found(error, &[tool.env]),
        }
    }
    Lookup::Found(paths.join(", "))
}

/// Checks that `found` runs. One of our own downloads that doesn't counts as missing, because it was interrupted.
pub(crate) fn check_runs(found: &Executable, argument: &str) -> Lookup {
    match output(&found.command_line(&[argument])) {
        Ok(output) => Lookup::Found(format!("{}, {}", version_or_first_line(&output), found.path.display())),
        Err(error) if found.path.starts_with(tools::tools_root()) => Lookup::Missing(error),
        Err(error) => Lookup::Broken(error),
    }
}

/// Classifies the `error` of a search in which `variables` take precedence.
pub(crate) fn not_found(error: Error, variables: &[&str]) -> Lookup {
    let is_overridden = variables.iter().any(|name| env::var_os(name).is_some_and(|value| !value.is_empty()));
    if is_overridden { Lookup::Broken(error) } else { Lookup::Missing(error) }
}

/// Runs a command that must succeed, and returns its stdout followed by its stderr.
pub(crate) fn output(argv: &[OsString]) -> Result<String> {
    let program = argv[0].display();
    let Output { status, stdout, stderr } =
        Command::new(&argv[0]).args(&argv[1..]).output().with_context(|| format!("cannot run {program}"))?;
    let output = String::from_utf8_lossy(&[stdout, stderr].concat()).trim().to_owned();
    ensure!(status.success(), "{program} failed: {output}");
    Ok(output)
}

/// Returns the version in `output`, or else its first line.
fn version_or_first_line(output: &str) -> String {
    let first_line = || output.lines().next().unwrap_or_default().to_owned();
    Version::find(output).map_or_else(first_line, |version| version.to_string())
}

#[cfg(test)]
mod tests {
    use super::{Lookup, not_found};

    #[test]
    fn failed_lookup_is_broken_only_if_a_variable_overrides_the_path() {
        let classify = |variable| not_found(anyhow::anyhow!("not found"), &[variable]);
        assert!(matches!(classify("PATH"), Lookup::Broken(_)));
        assert!(matches!(classify("NO_SUCH_VARIABLE"), Lookup::Missing(_)));
    }
}
