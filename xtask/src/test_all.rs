//! `cargo xtask test-all`: runs the tests against real servers.

mod jobs;

use std::{collections::BTreeSet, fs, path::PathBuf, time::Instant};

use anyhow::{Context, Result, ensure};
use test_cluster::{peers::ETCDCTL, timing};

use crate::{
    conformance::{self, Report},
    runner::{BUSY_SCALE, Job, Outcome, Runner, slowdown},
    setup::{self, Consent, Skipped},
    util::{
        artifacts::{self, Program},
        libtest::Tally,
        progress::{format_duration, heading},
        workspace::{self, Package, Target, Tier},
    },
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Add the slow tests: each backend's integration tests, doctests, slot migration, PgBouncer, authentication, TLS,
    /// large semaphores, Kubernetes, S3, other lock libraries and the example shop
    #[arg(long)]
    full: bool,
    /// Also run the tests that have already passed since they were last built
    #[arg(long)]
    again: bool,
    /// Never retry a test that timed out, even if the machine was slow. Implies --again
    #[arg(long)]
    no_retry: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let started = Instant::now();
    let requested_scale: Option<u32> = timing::requested_scale()?;
    let tier = if args.full { Tier::Full } else { Tier::Fast };
    setup::ensure(
        &setup::required().chain(args.full.then_some(&ETCDCTL)).collect::<Vec<_>>(),
        &args.consent,
    )?;
    let skipped: Skipped = if args.full { setup::try_optional(&args.consent)? } else { Skipped::default() };
    let logs = workspace::target().join("test-all");
    workspace::reset_dir(&logs)?;
    fs::create_dir_all(conformance::directory()).context("cannot create the directory for reports")?;

    println!("Building the tests");
    let packages: Vec<Package> = workspace::packages()?;
    let jobs: Vec<Job> = jobs::list(&packages, &build(&packages, tier, &skipped)?, tier)?;
    println!("Built in {}", format_duration(started.elapsed()));
    // An earlier pass may have needed a retry.
    let again = args.again || args.no_retry;
    let pending: Vec<&Job> = jobs.iter().filter(|job| again || !job.has_passed()).collect();
    pending.iter().for_each(|job| job.clear_results());

    let scale: u32 = requested_scale.unwrap_or_else(choose_scale);
    let runner = Runner::new(&logs);
    let mut outcomes: Vec<Outcome<'_>> = runner.run(&pending, scale, requested_scale.is_none());
    for outcome in &mut outcomes {
        if !args.no_retry && outcome.job.can_retry() {
            runner.retry_timeouts(outcome);
        }
        if outcome.failed.is_empty() {
            outcome.job.record_pass()?;
        }
    }

    outcomes.iter().for_each(Outcome::print_failures);
    let tally: Tally = print_summary(&jobs, &outcomes, scale)?;
    skipped.print("the tests");
    ensure!(
        outcomes.iter().all(|outcome| outcome.failed.is_empty()),
        "test-all: {tally}; each failure is shown above, with the command that repeats it"
    );
    if !args.full {
        println!("`cargo xtask test-all --full` adds the slow tests, including those on Kubernetes and S3.");
    }
    println!("test-all: {tally}, in {}", format_duration(started.elapsed()));
    Ok(())
}

/// Builds the unit tests, and the integration tests of `tier` and the tiers below it whose servers are available.
fn build(packages: &[Package], tier: Tier, skipped: &Skipped) -> Result<Vec<Program>> {
    // `check-all` runs the lab's other tests. Fault injection only works on Linux.
    let is_fault_test = |target: &Target| cfg!(target_os = "linux") && target.tier() == Some(Tier::Full);
    let targets = packages.iter().flat_map(|package| {
        package.targets.iter().filter(move |target| !package.is_in_lab() || is_fault_test(target))
    });
    let selection: BTreeSet<[&str; 2]> = targets
        .filter(|target| target.tier().is_some_and(|min_tier| min_tier <= tier))
        .filter(|target| !skipped.servers().any(|server| target.needs(server)))
        .filter_map(Target::selection)
        .collect();
    let arguments = ["test", "--no-run", "--lib"].into_iter().chain(artifacts::ALL);
    artifacts::build(arguments.chain(selection.into_iter().flatten()))
}

fn choose_scale() -> u32 {
    let slowdown: f64 = slowdown::measure();
    let scale: u32 = slowdown.round().clamp(1.0, f64::from(BUSY_SCALE)) as u32;
    if scale > 1 {
        println!(
            "This machine is busy and runs {slowdown:.1} times slower than normal, so the tests use leases and \
             timeouts that are {scale} times as long."
        );
    }
    scale
}

fn print_summary(jobs: &[Job], outcomes: &[Outcome<'_>], scale: u32) -> Result<Tally> {
    heading("Summary");
    let reports: Vec<PathBuf> =
        jobs.iter().filter_map(|job| job.report.clone()).filter(|file| file.exists()).collect();
    println!("{}", Report::read_files(&reports)?.by_backend());
    println!("A test is skipped if it does not apply to a backend. The reasons are in target/conformance.");
    let unchanged = jobs.len() - outcomes.len();
    if unchanged > 0 {
        println!(
            "{unchanged} of {} jobs have already passed and were not run; --again runs them.",
            jobs.len()
        );
    }
    let retried: Vec<&String> = outcomes.iter().flat_map(|outcome| &outcome.retried).collect();
    let last: u32 = outcomes.iter().map(|outcome| outcome.scale).max().unwrap_or(scale);
    let raised: String = if last > scale { format!(", then {last}") } else { String::new() };
    println!(
        "Time scale: {scale}{raised}. Tests that timed out on a slow machine and passed a retry: {}.",
        retried.len()
    );
    retried.iter().for_each(|line| println!("  {line}"));
    let mut tally = Tally::default();
    for outcome in outcomes {
        tally.passed += outcome.tally.passed;
        tally.failed += outcome.failed.len() as u64;
    }
    Ok(tally)
}
