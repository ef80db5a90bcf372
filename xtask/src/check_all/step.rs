//! A step of `check-all`.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use duct::Expression;

use crate::util::{libtest::Tally, progress::file_name, workspace};

/// One call of cargo.
pub(super) struct Step {
    pub(super) name: &'static str,
    /// The earlier step during which this one already runs in the background.
    pub(super) starts_with: Option<&'static str>,
    is_low_priority: bool,
    variable: Option<(&'static str, &'static str)>,
    arguments: Vec<String>,
}

impl Step {
    pub(super) fn new(name: &'static str, arguments: &str) -> Self {
        Self { name, starts_with: None, is_low_priority: false, variable: None, arguments: split(arguments) }
    }

    pub(super) fn with_env(mut self, variable: &'static str, value: &'static str) -> Self {
        self.variable = Some((variable, value));
        self
    }

    pub(super) fn with_args<'a>(mut self, arguments: impl Iterator<Item = &'a str>) -> Self {
        self.arguments.extend(arguments.map(str::to_owned));
        self
    }

    pub(super) fn starting_with(mut self, earlier: &'static str) -> Self {
        self.starts_with = Some(earlier);
        self
    }

    /// Makes the step use only idle CPU time. It must not build in `target/debug`, because cargo locks that directory.
    pub(super) fn when_idle(mut self) -> Self {
        self.is_low_priority = true;
        self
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

    pub(super) fn command(&self) -> Expression {
        let cargo = if self.is_low_priority {
            workspace::cargo_when_idle(&self.arguments)
        } else {
            workspace::cargo(&self.arguments)
        };
        // why: an error already lists its causes, and a backtrace would push it out of the lines that are shown
        let command = cargo.stdin_null().env("RUST_LIB_BACKTRACE", "0");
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
