//! A job, which is one run of a test binary.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result};
use duct::{Expression, cmd};
use test_cluster::{process, timing::SCALE_VARIABLE};

use crate::util::{progress::file_name, workspace};

/// How many tests of one binary run concurrently. Most tests wait for a server or a lease much of the time.
const THREADS: &str = "4";

#[derive(Default)]
pub(crate) struct Job {
    pub(crate) label: String,
    /// The file to which a conformance run reports.
    pub(crate) report: Option<PathBuf>,
    /// The average share of a core that the job uses.
    pub(crate) cpu_percent: usize,
    /// Whether it is normal for the binary to have no tests.
    pub(crate) may_be_empty: bool,
    /// The command that a person types to repeat the job.
    pub(crate) typed: String,
    /// The test binary and the directory to run it in. Cargo itself runs the doctests.
    pub(crate) binary: Option<(PathBuf, PathBuf)>,
    pub(crate) flags: Vec<&'static str>,
    pub(crate) filter: Option<String>,
    pub(crate) variables: Vec<(&'static str, String)>,
    /// When the test binary, or a command of its package, was last built. Everything else is compiled into them.
    pub(crate) built: Option<SystemTime>,
}

impl Job {
    /// Returns the command that runs the job, or only the given `test` of it.
    pub(crate) fn command(&self, scale: u32, test: Option<&str>) -> Expression {
        let filters: Vec<&str> = match test {
            Some(test) => vec!["--exact", test],
            None => self.filter.as_deref().into_iter().collect(),
        };
        let arguments = self.flags.iter().chain(&filters);
        let command: Expression = match &self.binary {
            Some((binary, directory)) => cmd(binary, arguments).dir(directory),
            None => workspace::cargo(arguments),
        };
        let command: Expression = command
            .env("RUST_TEST_THREADS", THREADS)
            .env("RUST_BACKTRACE", "0")
            .env(SCALE_VARIABLE, scale.to_string())
            .env(process::DATA_VARIABLE, process::tmpfs_dir().map_or_else(env::temp_dir, Path::to_owned));
        self.variables.iter().fold(command, |command, (name, value)| command.env(name, value))
    }

    /// Returns the command that a person types to repeat `test`, or the whole job if `test` is empty.
    pub(crate) fn typed(&self, test: &str) -> String {
        // The name of a doctest is like `README.md - guide (line 12)`, and only its first word works as a filter.
        format!("{} {}", self.typed, test.split(' ').next().unwrap_or_default()).trim_end().to_owned()
    }

    /// Returns whether a single test can be run again. Cargo stops at the first crate with a failing doctest, so a
    /// retry of that one would hide the others.
    pub(crate) fn can_retry(&self) -> bool {
        self.binary.is_some()
    }

    /// Returns whether the job has passed since it was last built.
    pub(crate) fn has_passed(&self) -> bool {
        let has_report: bool = self.report.as_deref().is_none_or(Path::exists);
        has_report && self.built.zip(modified(&self.stamp())).is_some_and(|(built, passed)| built < passed)
    }

    /// Removes the results of earlier runs.
    pub(crate) fn forget(&self) {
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
