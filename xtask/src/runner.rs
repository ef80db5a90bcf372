//! Runs jobs concurrently, and retries the tests that timed out on a slow machine.

mod job;
pub(crate) mod slowdown;

use std::{
    path::{Path, PathBuf},
    sync::mpsc::{self, Receiver, Sender},
    thread,
    time::Instant,
};

use test_cluster::timing::{MAX_SCALE, SCALE_VARIABLE};

pub(crate) use self::job::{Job, modified};
use self::slowdown::Monitor;
use crate::util::{
    libtest::{self, Failure, Tally},
    progress::{Progress, file_name, heading, last_lines, read, tail},
};

/// The slowdown from which a timeout can be blamed on the machine.
const SLOW: f64 = 3.0;

/// The largest time scale that `test-all` chooses for a whole job. Retries can go higher.
pub(crate) const BUSY_SCALE: u32 = 3;

/// How much larger the time scale of a retry is than that of the attempt before it.
const RETRY_FACTOR: u32 = 3;

/// How many lines of a failed test's output are shown.
const SHOWN_LINES: usize = 20;

pub(crate) struct Runner<'a> {
    logs: &'a Path,
    monitor: Monitor,
}

/// The result of a job, after its retries.
pub(crate) struct Outcome<'a> {
    pub(crate) job: &'a Job,
    /// The time scale of the first attempt.
    pub(crate) scale: u32,
    pub(crate) tally: Tally,
    pub(crate) failed: Vec<Failed>,
    /// A line for each test that passed when it was retried.
    pub(crate) retried: Vec<String>,
}

/// A failed test, or a binary that failed without naming one.
pub(crate) struct Failed {
    pub(crate) failure: Failure,
    pub(crate) scale: u32,
    pub(crate) log: PathBuf,
    /// The average slowdown while the binary ran.
    pub(crate) slowdown: f64,
}

impl Outcome<'_> {
    /// Prints the output of each failed test, and the command that repeats it.
    pub(crate) fn print_failures(&self) {
        for Failed { failure, scale, log, .. } in &self.failed {
            heading(&format!("Failed: {} {}", self.job.label, failure.test));
            println!("{}\n", last_lines(failure.output.trim(), SHOWN_LINES));
            let variable = if *scale > 1 { format!("{SCALE_VARIABLE}={scale} ") } else { String::new() };
            let command = self.job.command_line(&failure.test);
            println!("To repeat it: {variable}{command}\nFull output: {}", log.display());
        }
    }
}

impl Failed {
    fn deserves_retry(&self) -> bool {
        self.failure.is_timeout() && self.slowdown >= SLOW && self.scale < MAX_SCALE
    }
}

impl<'a> Runner<'a> {
    pub(crate) fn new(logs: &'a Path) -> Self {
        Self { logs, monitor: Monitor::start() }
    }

    /// Runs all jobs. Each starts as soon as the running ones leave enough CPU for it, earlier jobs first.
    ///
    /// Other work can start after `scale` was chosen. The monitor cannot distinguish it from the load that the tests
    /// cause, so if `may_raise` is set, the first timeout on a slow machine raises the scale for the remaining jobs.
    pub(crate) fn run<'j>(&self, jobs: &[&'j Job], mut scale: u32, may_raise: bool) -> Vec<Outcome<'j>> {
        let (sender, finished): (Sender<Outcome<'j>>, Receiver<Outcome<'j>>) = mpsc::channel();
        let mut waiting = jobs.to_vec();
        let mut outcomes = Vec::new();
        // Even a single core gets the budget of two, so that every job fits.
        let mut idle: usize = 100 * slowdown::cores().max(2);
        thread::scope(|scope| {
            while outcomes.len() < jobs.len() {
                while let Some(index) = waiting.iter().position(|job| job.cpu_percent <= idle) {
                    let job = waiting.remove(index);
                    let sender = sender.clone();
                    idle -= job.cpu_percent;
                    let label = format!("[{}/{}] {}", jobs.len() - waiting.len(), jobs.len(), job.label);
                    scope.spawn(move || sender.send(self.run_one(job, scale, label)));
                }
                let outcome: Outcome<'j> = finished.recv().expect("this thread has a sender");
                idle += outcome.job.cpu_percent;
                if may_raise && outcome.failed.iter().any(Failed::deserves_retry) {
                    scale = BUSY_SCALE;
                }
                outcomes.push(outcome);
            }
        });
        outcomes
    }

    /// Runs one job to completion, and shows its progress under `label`.
    pub(crate) fn run_one<'j>(&self, job: &'j Job, scale: u32, label: String) -> Outcome<'j> {
        let (tally, failed) = self.attempt(job, None, scale, label);
        Outcome { job, scale, tally, failed, retried: Vec::new() }
    }

    /// Runs one test of `job` by itself, and returns whether it passed.
    pub(crate) fn passes_in_isolation(&self, job: &Job, test: &str, scale: u32) -> bool {
        let (_, failed) = self.attempt(job, Some(test), scale, format!("{} {test}", job.label));
        failed.iter().for_each(|failed| println!("  full output: {}", failed.log.display()));
        failed.is_empty()
    }

    /// Runs each test that timed out on a slow machine again, by itself and with a larger time scale.
    pub(crate) fn retry_timeouts(&self, outcome: &mut Outcome<'_>) {
        while let Some(index) = outcome.failed.iter().position(Failed::deserves_retry) {
            let earlier: Failed = outcome.failed.remove(index);
            let name = &outcome.job.label;
            let test = &earlier.failure.test;
            let scale: u32 = (earlier.scale * RETRY_FACTOR).min(MAX_SCALE);
            let label = format!("retry at time scale {scale}: {name}: {test}");
            let (_, failed): (Tally, Vec<Failed>) = self.attempt(outcome.job, Some(test), scale, label);
            if failed.is_empty() {
                outcome.tally.passed += 1;
                let slowdown: f64 = earlier.slowdown;
                outcome
                    .retried
                    .push(format!("{name}: {test} (slowdown {slowdown:.0}, passed at scale {scale})"));
            }
            outcome.failed.extend(failed);
        }
    }

    fn attempt(&self, job: &Job, test: Option<&str>, scale: u32, label: String) -> (Tally, Vec<Failed>) {
        let name: String =
            test.map_or_else(|| job.label.clone(), |test| format!("{} {test} {scale}", job.label));
        let log = self.logs.join(file_name(&name) + ".log");
        let started = Instant::now();
        let progress = Progress::start(label);
        let result = progress.run(&job.command(scale, test), &log);
        let output = read(&log);
        let mut tally = Tally::default();
        tally.add(&output);
        let result = match result {
            Ok(true) if tally == Tally::default() && !job.may_be_empty => {
                Err(anyhow::anyhow!("it has no tests; check its filter and its `cfg` attributes"))
            }
            result => result,
        };
        let has_passed = matches!(result, Ok(true)) && (test.is_none() || tally.passed == 1);
        progress.finish(has_passed);

        let mut failures: Vec<Failure> = if has_passed { Vec::new() } else { libtest::failures(&output) };
        if !has_passed && failures.is_empty() {
            failures.push(Failure::without_test(
                result.map_or_else(|error| format!("{error:#}"), |_| tail(&log)),
            ));
        }
        let slowdown: f64 = self.monitor.average_since(started);
        (
            tally,
            failures
                .into_iter()
                .map(|failure| Failed { failure, scale, log: log.clone(), slowdown })
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::{Failed, Failure};

    #[test]
    fn only_a_timeout_on_a_slow_machine_is_retried() {
        let is_retried = |test: &str, output: &str, scale: u32, slowdown: f64| {
            let failure = Failure { test: test.to_owned(), output: format!("Error: {output}") };
            Failed { failure, scale, log: "a.log".into(), slowdown }.deserves_retry()
        };
        assert!(is_retried("a", "[timed out] waited 5s", 1, 8.0));
        assert!(!is_retried("a", "[timed out] waited 5s", 1, 1.2), "the machine was not slow");
        assert!(!is_retried("a", "[timed out] waited 5s", 9, 8.0), "there is no larger scale");
        assert!(!is_retried("", "[timed out] waited 5s", 1, 8.0), "the binary crashed");
        assert!(!is_retried("a", "two tasks held the key", 1, 8.0), "a safety failure");
    }
}
