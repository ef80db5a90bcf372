//! Reads the output of test binaries: how many tests ran, which failed, and why.

use std::fmt;

use test_cluster::timing;

/// The sum of the summary lines of test binaries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) ignored: u64,
}

impl Tally {
    /// Adds every line like `test result: ok. 12 passed; 0 failed; 1 ignored` in `output`.
    pub(crate) fn add(&mut self, output: &str) {
        for line in output.lines().filter_map(|line| line.trim().strip_prefix("test result:")) {
            self.passed += number_before(line, " passed");
            self.failed += number_before(line, " failed");
            self.ignored += number_before(line, " ignored");
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed", self.passed, self.failed)
    }
}

fn number_before(line: &str, word: &str) -> u64 {
    let before = line.split(word).next().unwrap_or_default();
    before.rsplit(' ').next().unwrap_or_default().parse().unwrap_or(0)
}

/// One failed test.
#[derive(Debug)]
pub(crate) struct Failure {
    /// Empty if the binary failed without naming a test.
    pub(crate) test: String,
    /// What the test printed, and the panics of the threads that are named after it.
    pub(crate) output: String,
}

impl Failure {
    pub(crate) fn without_test(output: String) -> Self {
        Self { test: String::new(), output }
    }

    /// Returns whether the test failed only because of timeouts.
    ///
    /// Every panic and error must be one. If a task finds two holders and the test then times out waiting for that
    /// task, the failure is not a timeout.
    pub(crate) fn is_timeout(&self) -> bool {
        let mut reports: Vec<String> = Vec::new();
        for line in self.output.lines() {
            if is_panic(line) || line.starts_with("Error: ") {
                reports.push(String::new());
            }
            if let Some(report) = reports.last_mut() {
                report.push_str(line);
            }
        }
        !self.test.is_empty()
            && !reports.is_empty()
            && reports.iter().all(|report| timing::is_timeout(report))
    }
}

fn is_panic(line: &str) -> bool {
    line.starts_with("thread '") && line.contains(" panicked at ")
}

/// Returns the failed tests in the output of a test binary. If the binary crashed, there may be none.
pub(crate) fn failures(output: &str) -> Vec<Failure> {
    // The list at the end is the only place where no other output can interrupt a name.
    let Some((before, list)) = output.rsplit_once("\nfailures:\n") else { return Vec::new() };
    let (running, sections): (&str, &str) = before.split_once("\nfailures:\n").unwrap_or((before, ""));
    let names = list.lines().map_while(|line| line.strip_prefix("    ")).map(str::trim);
    names
        .map(|test| Failure {
            test: test.to_owned(),
            output: panics(running, test) + &section(sections, test),
        })
        .collect()
}

/// Returns the panics in the threads of `test`, which the conformance suite does not capture, and those in the
/// background thread, which all tests of a process share.
fn panics(running: &str, test: &str) -> String {
    let thread = format!("thread '{test}'");
    let mut is_inside = false;
    let is_wanted = |line: &&str| {
        is_inside = if is_panic(line) {
            line.starts_with(&thread) || line.starts_with("thread 'lock-background'")
        } else {
            is_inside && !line.starts_with("test ")
        };
        is_inside
    };
    running.lines().filter(is_wanted).flat_map(|line| [line, "\n"]).collect()
}

/// Returns the text that the test harness prints under the heading of `test`.
fn section(sections: &str, test: &str) -> String {
    let after = |heading: String| sections.split_once(&heading)?.1.split("\n---- ").next();
    match after(format!("---- {test} stdout ----\n")) {
        Some(captured) => captured.to_owned(),
        // The conformance suite prints only the reason.
        None => format!("Error: {}", after(format!("---- {test} ----\n")).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::{Tally, failures};

    #[test]
    fn summary_lines_are_added_up() {
        let mut tally = Tally::default();
        tally.add("test a ... ok\ntest result: ok. 12 passed; 0 failed; 1 ignored; finished in 0.20s\n");
        tally.add("99 passed, but not by a test\ntest result: FAILED. 3 passed; 2 failed; 0 ignored\n");
        assert_eq!(tally.to_string(), "15 passed, 2 failed");
    }

    fn verdicts(output: &str) -> Vec<String> {
        failures(output).iter().map(|failure| format!("{} {}", failure.test, failure.is_timeout())).collect()
    }

    #[test]
    fn a_failure_is_a_timeout_only_if_all_its_panics_are() {
        let output = "test a ... FAILED\n\nfailures:\n\n\
            ---- slow stdout ----\nError: cannot start\n\nCaused by:\n    [timed out] waited 5s\n\n\
            ---- both stdout ----\n\nthread 'worker' (7) panicked at a.rs:1:1:\ntwo holders\n\n\
            thread 'both' (6) panicked at a.rs:2:1:\n[timed out] waited 5s\n\n\
            ---- silent stdout ----\nit logged [timed out]\n\n\
            \nfailures:\n    slow\n    both\n    silent\n\ntest result: FAILED.";
        assert_eq!(verdicts(output), ["slow true", "both false", "silent false"]);
    }

    #[test]
    fn uncaptured_panics_belong_to_the_test_that_names_their_thread() {
        let output = "\nthread 'a::slow' (5) panicked at a.rs:1:1:\n[timed out] waited 5s\n\
            \nthread 'a::both' (6) panicked at a.rs:2:1:\ntwo holders\ntest a::slow ... FAILED\n\nfailures:\n\n\
            ---- a::slow ----\n[timed out] waited 5s\n\n---- a::both ----\n[timed out] it has not ended\n\n\
            \nfailures:\n    a::slow\n    a::both\n\ntest result: FAILED.";
        assert_eq!(verdicts(output), ["a::slow true", "a::both false"]);
        assert!(verdicts("test a ... FAILED\nSegmentation fault").is_empty());
    }
}
