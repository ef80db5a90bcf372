//! Runs jobs concurrently, and retries the tests that timed out on a slow machine.

mod job;
pub(crate) mod slowdown;

use std::{
    path::{Path, PathBuf},
    sync::mpsc::{self, Receiver, Sender},
    thread,
    time::Instant,
};

use test_cluster::timing::{MAX_SCALE, SCALE_VARIABLE, WARNINGS_VARIABLE};

pub(crate) use self::job::{Job, modified};
use self::slowdown::Monitor;
use crate::util::{
    libtest::{self, Failure, Tally},
    progress::{Progress, file_name, heading, last_lines, read, tail},
};

/// The slowdown from which a timeout can be blamed on the machine.
const SLOW: f64 = 3.0;

/// How much larger the time scale of a retry is than that of the attempt before it.
const RETRY_FACTOR: u32 = 3;

/// Starts the heading of a failure that was retried.
pub(crate) const RETRIED: &str = "Retried:";

/// How many lines of a failed test's output are shown, and how many of its warnings.
const SHOWN_LINES: usize = 20;

pub(crate) struct Runner<'a> {
    logs: &'a Path,
    monitor: Monitor,
}

/// The result of a job, after its retries.
pub(crate) struct Outcome<'a> {
    pub(crate) job: &'a Job,
    pub(crate) tally: Tally,
    pub(crate) failed: Vec<Failed>,
    /// The failures after which a test was retried.
    pub(crate) retried: Vec<Failed>,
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
        self.print("Failed:", &self.failed);
    }

    /// Prints the same for each failure that was retried, because a rare bug also passes its retry.
    pub(crate) fn print_retries(&self) {
        self.print(RETRIED, &self.retried);
    }

    fn print(&self, title: &str, failures: &[Failed]) {
        for failed in failures {
            heading(&format!("{title} {} {}", self.job.label, failed.failure.test));
            println!("{}", failed.describe(self.job));
        }
    }
}

impl Failed {
    fn describe(&self, job: &Job) -> String {
        let Self { failure, scale, log, slowdown } = self;
        let mut text = last_lines(failure.output.trim(), SHOWN_LINES);
        let file = warnings_dir(log).join(&failure.test);
        let warnings = last_lines(&read(&file), SHOWN_LINES);
        if !warnings.is_empty() {
            text += &format!(
                "\n\nThe library's last warnings, including those from concurrent tests ({}):\n{warnings}",
                file.display()
            );
        }
        let variable = if *scale > 1 { format!("{SCALE_VARIABLE}={scale} ") } else { String::new() };
        text += &format!("\n\nSlowdown of the machine: {slowdown:.1}");
        text += &format!("\nTo repeat it: {variable}{}", job.command_line(&failure.test));
        if let Some((binary, directory)) = &job.binary {
            text += &format!("\nTo avoid a build, run {} in {}", binary.display(), directory.display());
        }
        text + &format!("\nFull output: {}", log.display())
    }

    fn deserves_retry(&self) -> bool {
        self.failure.is_timeout() && self.slowdown >= SLOW && self.scale < MAX_SCALE
    }
}

impl<'a> Runner<'a> {
    pub(crate) fn new(logs: &'a Path) -> Self {
        Self { logs, monitor: Monitor::start() }
    }

    /// Runs all jobs. Each starts as soon as the running ones leave enough CPU for it, earlier jobs first.
    pub(crate) fn run<'j>(&self, jobs: &[&'j Job], scale: u32) -> Vec<Outcome<'j>> {
        let (sender, finished): (Sender<Outcome<'j>>, Receiver<Outcome<'j>>) = mpsc::channel();
        let mut waiting = jobs.to_vec();
        let mut outcomes = Vec::new();
        // Even a single core gets the budget of two, so that every job fits.
        let mut idle: usize = 100 * slowdown::cores().max(2);
        thread::scope(|scope| {
            while outcomes.len() < jobs.len() {
                while let Some(index) = next_job(&waiting, idle) {
                    let job = waiting.remove(index);
                    let sender = sender.clone();
                    idle -= job.cpu_percent;
                    let label = format!("[{}/{}] {}", jobs.len() - waiting.len(), jobs.len(), job.label);
                    scope.spawn(move || sender.send(self.run_one(job, scale, label)));
                }
                let outcome: Outcome<'j> = finished.recv().expect("this thread has a sender");
                idle += outcome.job.cpu_percent;
                outcomes.push(outcome);
            }
            outcomes
        })
    }

    /// Runs one job to completion, and shows its progress under `label`.
    pub(crate) fn run_one<'j>(&self, job: &'j Job, scale: u32, label: String) -> Outcome<'j> {
        let (tally, failed) = self.attempt(job, None, scale, label);
        Outcome { job, tally, failed, retried: Vec::new() }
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
            }
            outcome.retried.push(earlier);
            outcome.failed.extend(failed);
        }
    }

    fn attempt(&self, job: &Job, test: Option<&str>, scale: u32, label: String) -> (Tally, Vec<Failed>) {
        let name: String =
            test.map_or_else(|| job.label.clone(), |test| format!("{} {test} {scale}", job.label));
        let log = self.logs.join(file_name(&name) + ".log");
        let started = Instant::now();
        let progress = Progress::start(label);
        let result = progress.run(&job.command(scale, test).env(WARNINGS_VARIABLE, warnings_dir(&log)), &log);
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

/// Returns the index of the job to start while `idle` percent of a core are available.
///
/// Short jobs wait until all long ones have started. Otherwise they would take every small share that becomes idle,
/// and a long job would run alone at the end.
fn next_job(waiting: &[&Job], idle: usize) -> Option<usize> {
    let has_long = waiting.iter().any(|job| job.is_long);
    waiting.iter().position(|job| job.is_long == has_long && job.cpu_percent <= idle)
}

/// Returns the directory in which the tests that print to `log` store the library's warnings.
fn warnings_dir(log: &Path) -> PathBuf {
    log.with_extension("warnings")
}

#[cfg(test)]
mod tests {
    use super::{Failed, Failure, Job, Runner, SLOW};

    #[test]
    fn a_retry_keeps_the_first_failure_and_its_warnings() {
        let script = r#"[ $1 = --exact ] && echo 'test result: ok. 1 passed; 0 failed' && exit
            mkdir "$LOCK_TEST_WARNINGS" && echo 'WARN cannot renew' > "$LOCK_TEST_WARNINGS/a::b"
            printf '\nfailures:\n---- a::b ----\n[timed out] waited 5s\n\nfailures:\n    a::b\n'; exit 1"#;
        let logs = tempfile::tempdir().unwrap();
        let binary = Some(("/bin/sh".into(), logs.path().to_owned()));
        let flags = ["-c", script, "sh"].map(String::from).into();
        let job = Job { label: "fake".into(), binary, flags, ..Job::default() };
        let runner = Runner::new(logs.path());
        let mut outcome = runner.run_one(&job, 1, job.label.clone());
        outcome.failed[0].slowdown = SLOW;
        runner.retry_timeouts(&mut outcome);
        assert!(outcome.failed.is_empty());
        let text = outcome.retried[0].describe(&job);
        assert!(text.contains("waited 5s") && text.contains("cannot renew"), "{text}");
    }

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
