//! A job, which is one run of a test binary.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result};
use duct::{Expression, cmd};
use test_cluster::timing::SCALE_VARIABLE;

use crate::util::{artifacts::Program, progress::file_name, workspace};

#[derive(Clone, Default)]
pub(crate) struct Job {
    pub(crate) label: String,
    /// The file to which a conformance run reports.
    pub(crate) report: Option<PathBuf>,
    /// The average share of a core that the job uses.
    pub(crate) cpu_percent: usize,
    /// Whether the job is one of the slowest, which all start before the others.
    pub(crate) is_long: bool,
    /// Whether it is normal for the binary to have no tests.
    pub(crate) may_be_empty: bool,
    /// The shell command that repeats the job.
    pub(crate) command_line: String,
    /// The test binary and the directory to run it in. Cargo itself runs the doctests.
    pub(crate) binary: Option<(PathBuf, PathBuf)>,
    pub(crate) flags: Vec<String>,
    pub(crate) filter: Option<String>,
    pub(crate) variables: Vec<(&'static str, OsString)>,
    /// The environment variables that the job must not inherit.
    pub(crate) removed_variables: Vec<OsString>,
    /// When the test binary, or another binary of its package, was last built. Everything else is compiled into them.
    pub(crate) built: Option<SystemTime>,
}

impl Job {
    /// Creates a job that runs `program`, a test binary of `package`, without arguments.
    pub(crate) fn new(package: &str, program: &Program) -> Self {
        let (name, target) = match program.kind.as_str() {
            kind @ ("bin" | "test") => (program.name.as_str(), format!("--{kind} {}", program.name)),
            _ => ("unit tests", "--lib".to_owned()),
        };
        Self {
            label: format!("{package} {name}"),
            // A crate doesn't need unit tests, and some integration tests are only compiled on Linux.
            may_be_empty: program.kind != "test" || !cfg!(target_os = "linux"),
            command_line: format!("cargo test --package {package} --all-features {target} --"),
            binary: Some((program.path.clone(), program.package_dir().to_owned())),
            ..Self::default()
        }
    }

    /// Adds an option for the test harness.
    pub(crate) fn with_flag(mut self, flag: &str) -> Self {
        self.flags.push(flag.to_owned());
        self.command_line += &format!(" {flag}");
        self
    }

    /// Returns the command that runs the job, or only the given `test` of it.
    pub(crate) fn command(&self, scale: u32, test: Option<&str>) -> Expression {
        let filters: Vec<&str> = match test {
            Some(test) => vec!["--exact", test],
            None => self.filter.as_deref().into_iter().collect(),
        };
        let arguments = self.flags.iter().map(String::as_str).chain(filters);
        let command: Expression = match &self.binary {
            Some((binary, directory)) => cmd(binary, arguments).dir(directory),
            None => workspace::cargo(arguments),
        };
        let command = command.env(SCALE_VARIABLE, scale.to_string());
        let command = self.variables.iter().fold(command, |command, (name, value)| command.env(name, value));
        self.removed_variables.iter().fold(command, |command, name| command.env_remove(name))
    }

    /// Returns the shell command that repeats `test`, or the whole job if `test` is empty.
    pub(crate) fn command_line(&self, test: &str) -> String {
        // The name of a doctest is like `README.md - guide (line 12)`, and only its first word works as a filter.
        format!("{} {}", self.command_line, test.split(' ').next().unwrap_or_default()).trim_end().to_owned()
    }

    /// Returns whether a single test can be run again. Cargo stops at the first crate with a failing doctest, so a
    /// retry of that one would hide the others.
    pub(crate) fn can_retry(&self) -> bool {
        self.binary.is_some()
    }

    /// Returns whether the job has passed since it was last built.
    pub(crate) fn has_passed(&self) -> bool {
        let has_report = self.report.as_deref().is_none_or(Path::exists);
        has_report && self.built.zip(modified(&self.stamp())).is_some_and(|(built, passed)| built < passed)
    }

    /// Removes the results of earlier runs.
    pub(crate) fn clear_results(&self) {
        for file in self.report.iter().chain([&self.stamp()]) {
            // It does not exist before the first run.
            let _ = fs::remove_file(file);
        }
    }

    pub(crate) fn record_pass(&self) -> Result<()> {
        fs::create_dir_all(workspace::target().join("passed"))
            .and_then(|()| fs::write(self.stamp(), ""))
            .with_context(|| format!("cannot write {}", self.stamp().display()))
    }

    fn stamp(&self) -> PathBuf {
        workspace::target().join("passed").join(file_name(&self.label))
    }
}

pub(crate) fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}
