//! `cargo xtask test-all --stress`: repeats jobs on a busy machine, to find flaky tests.

use std::{collections::BTreeMap, hint, num::NonZero, path::Path, sync::Arc, thread};

use anyhow::{Result, ensure};

use crate::{
    runner::{Job, Outcome, Runner, slowdown},
    util::progress::heading,
};

/// Returns the jobs whose labels contain any of `labels`, or all of them if it is empty.
pub(super) fn select(mut jobs: Vec<Job>, labels: &[String], filter: Option<&str>) -> Result<Vec<Job>> {
    for label in labels {
        let all = || jobs.iter().map(|job| job.label.as_str()).collect::<Vec<_>>().join(", ");
        ensure!(
            jobs.iter().any(|job| job.label.contains(label)),
            "no job has {label:?} in its label; pass --full for the slow ones, or choose from: {}",
            all()
        );
    }
    jobs.retain(|job| labels.is_empty() || labels.iter().any(|label| job.label.contains(label)));
    if let Some(filter) = filter {
        for job in &mut jobs {
            // The filter doesn't have to match in every job. `run` checks the total instead.
            (job.filter, job.may_be_empty) = (Some(filter.to_owned()), true);
        }
    }
    Ok(jobs)
}

/// Runs each job `rounds` times. The rounds overlap, as far as the CPU allows.
pub(super) fn run(
    jobs: &[Job],
    rounds: NonZero<usize>,
    logs: &Path,
    choose_scale: impl FnOnce() -> u32,
) -> Result<()> {
    let _busy: Arc<()> = start_busy_loops();
    let scale: u32 = choose_scale();
    jobs.iter().for_each(Job::clear_results);
    // The label also names the log.
    let in_round =
        |job: &Job, round: usize| Job { label: format!("{}, round {round}", job.label), ..job.clone() };
    let copies: Vec<Job> =
        (1..=rounds.get()).flat_map(|round| jobs.iter().map(move |job| in_round(job, round))).collect();
    let outcomes: Vec<Outcome<'_>> = Runner::new(logs).run(&copies.iter().collect::<Vec<_>>(), scale);
    outcomes.iter().for_each(Outcome::print_failures);

    heading("Summary");
    let mut failures: BTreeMap<String, usize> = BTreeMap::new();
    for Outcome { job, failed, .. } in &outcomes {
        for failed in failed {
            *failures.entry(job.command_line(&failed.failure.test)).or_default() += 1;
        }
    }
    failures.iter().for_each(|(command, count)| println!("Failed in {count} of {rounds} rounds: {command}"));
    ensure!(failures.is_empty(), "test-all: some tests failed; each failure is shown above");
    let passed: u64 = outcomes.iter().map(|outcome| outcome.tally.passed).sum();
    ensure!(passed > 0, "test-all: no test ran; check --filter");
    println!("test-all: {passed} passed, 0 failed, at time scale {scale}");
    Ok(())
}

/// Keeps every core busy until the result is dropped.
fn start_busy_loops() -> Arc<()> {
    let handle = Arc::new(());
    for _ in 0..slowdown::cores() {
        let handle = Arc::downgrade(&handle);
        thread::spawn(move || {
            while handle.strong_count() > 0 {
                hint::spin_loop();
            }
        });
    }
    handle
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;

    use super::{Job, run, select};

    /// Runs a shell script as the only job, for three rounds.
    fn stress(script: &str, label: &str, filter: Option<&str>) -> Result<(), String> {
        let logs = tempfile::tempdir().unwrap();
        let binary = Some(("/bin/sh".into(), logs.path().to_owned()));
        let flags = ["-c", script, "sh"].map(String::from).into();
        select(vec![Job { label: "fake".into(), binary, flags, ..Job::default() }], &[label.into()], filter)
            .and_then(|jobs| run(&jobs, NonZero::new(3).unwrap(), logs.path(), || 1))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn one_failed_round_fails_the_run() {
        let passes = "echo 'test result: ok. 1 passed; 0 failed'";
        assert_eq!(stress(passes, "fake", None), Ok(()));
        let fails_once = format!("{passes}; ! mkdir first");
        assert!(stress(&fails_once, "fake", None).unwrap_err().contains("some tests failed"));
    }

    #[test]
    fn a_selection_that_matches_nothing_fails() {
        assert!(stress("", "other", None).unwrap_err().contains("choose from: fake"));
        assert!(stress("", "fake", Some("missing")).unwrap_err().contains("no test ran"));
    }
}
