//! A step of `check-all`, and the ways to start it early.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use duct::Expression;

use crate::util::{
    libtest::Tally,
    progress::file_name,
    workspace::{self, Tier},
};

/// One call of cargo.
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) head_start: Option<HeadStart>,
    /// The first tier during which `test-all --prebuild` compiles for this step. That must not replace a program that
    /// the tests run, such as `lockctl`.
    pub(super) prebuilt_from: Option<Tier>,
    variable: Option<(&'static str, &'static str)>,
    pub(super) arguments: Vec<String>,
}

/// The part of a step that runs in the background while earlier steps wait for servers and leases.
pub(super) enum HeadStart {
    /// The whole step, which starts together with the step of this name. It must not compile much.
    StepWith(&'static str),
    /// Its build, which starts together with the step of this name, at the lowest priority. It must not use
    /// `target/debug`, because cargo locks that directory and the earlier steps would have to wait.
    BuildWith(&'static str),
}

impl Step {
    pub(super) fn new(name: &'static str, arguments: &str) -> Self {
        Self { name, head_start: None, prebuilt_from: None, variable: None, arguments: split(arguments) }
    }

    pub(super) fn with_env(mut self, variable: &'static str, value: &'static str) -> Self {
        self.variable = Some((variable, value));
        self
    }

    pub(super) fn with_args<'a>(mut self, arguments: impl Iterator<Item = &'a str>) -> Self {
        self.arguments.extend(arguments.map(str::to_owned));
        self
    }

    pub(super) fn with_head_start(mut self, head_start: HeadStart) -> Self {
        self.head_start = Some(head_start);
        self
    }

    pub(super) fn prebuilt_from(mut self, tier: Tier) -> Self {
        self.prebuilt_from = Some(tier);
        self
    }

    /// Returns the command of this step's head start, if it starts together with the `current` step.
    pub(super) fn head_start_at(&self, current: &Step) -> Option<Expression> {
        match self.head_start.as_ref()? {
            HeadStart::StepWith(name) => {
                (*name == current.name).then(|| self.command(workspace::cargo(&self.arguments)))
            }
            HeadStart::BuildWith(name) => (*name == current.name).then(|| self.idle_build()),
        }
    }

    /// Returns the step's command with the lowest priority. If it is `cargo test`, it only builds the tests.
    pub(super) fn idle_build(&self) -> Expression {
        let mut arguments = self.arguments.clone();
        if arguments[0] == "test" {
            arguments.insert(1, "--no-run".to_owned());
        }
        self.command(workspace::cargo_when_idle(&arguments))
    }

    /// Fails if a `cargo test` step ran no test, or not all that it lists after `--`. Cargo itself accepts both.
    pub(super) fn check_that_tests_ran(&self, output: &str) -> Result<()> {
        if self.arguments[0] != "test" || self.arguments.iter().any(|argument| argument == "--list") {
            return Ok(());
        }
        let mut tally = Tally::default();
        tally.add(output);
        ensure!(tally.passed > 0, "{} ran no test; to repeat it: {self}", self.name);
        for test in self.arguments.iter().skip_while(|argument| *argument != "--").skip(1) {
            ensure!(
                output.contains(&format!("{test} ...")),
                "{} did not run {test}; to repeat it: {self}",
                self.name
            );
        }
        Ok(())
    }

    pub(super) fn log(&self, logs: &Path) -> PathBuf {
        logs.join(file_name(self.name) + ".log")
    }

    /// Adds the step's environment to a call of `cargo`.
    pub(super) fn command(&self, cargo: Expression) -> Expression {
        // why: an error already lists its causes, and a backtrace would push it out of the lines that are shown
        let mut command = cargo.stdin_null().env("RUST_LIB_BACKTRACE", "0");
        if self.arguments[0] == "doc" {
            // `cargo clippy -- -D warnings` sets these variables. With the same values, rustdoc reuses the metadata
            // that clippy wrote for our crates. Otherwise cargo would check them all again.
            command = command
                .env("RUSTC_WORKSPACE_WRAPPER", workspace::clippy_driver())
                .env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__");
        }
        match self.variable {
            Some((name, value)) => command.env(name, value),
            None => command,
        }
    }
}

fn split(arguments: &str) -> Vec<String> {
    arguments.split(' ').map(str::to_owned).collect()
}

/// Formats the step as a shell command.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((name, value)) = self.variable {
            write!(f, "{name}=\"{value}\" ")?;
        }
        write!(f, "cargo {}", self.arguments.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::Step;

    #[test]
    fn a_step_fails_unless_its_tests_ran() {
        let passes = |arguments, output| Step::new("step", arguments).check_that_tests_ran(output).is_ok();
        let output = "test a::first ... ok\ntest result: ok. 1 passed; 0 failed\n";
        assert!(passes("test -- first", output));
        assert!(!passes("test -- first second", output));
        assert!(!passes("test", "test result: ok. 0 passed; 0 failed\n"));
    }
}
