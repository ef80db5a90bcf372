//! `cargo xtask test-all`: runs the tests against real servers.

mod jobs;
mod stress;
mod tiers;

use std::{fs, num::NonZero, path::PathBuf, time::Instant};

use anyhow::{Context, Result, ensure};
use test_cluster::{peers::ETCDCTL, timing};

use crate::{
    conformance::{self, Report},
    runner::{Job, Outcome, Runner, slowdown},
    setup::{self, Consent, Skipped},
    util::{
        artifacts::{self, Features},
        libtest::Tally,
        progress::{format_duration, heading},
        workspace::{self, Package, Target, Tier},
    },
};

/// The largest time scale that `test-all` chooses for a whole job. Retries can go higher.
const BUSY_SCALE: u32 = 3;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Add the slow tests: the remaining integration tests, slot migration, PgBouncer, authentication, TLS,
    /// large semaphores, MySQL, Kubernetes, S3, other lock libraries and the example shop
    #[arg(long)]
    full: bool,
    /// With --full, add the PostgreSQL overlap test, and a second build for AWS profiles, `lockctl` on S3 and TLS for
    /// ZooKeeper
    #[arg(long, requires = "full")]
    weekly: bool,
    /// Also run the tests that have already passed since they were last built
    #[arg(long)]
    again: bool,
    /// Never retry a test that timed out, even if the machine was slow. Implies --again
    #[arg(long)]
    no_retry: bool,
    /// Look for flaky tests: run every job ROUNDS times, next to a busy loop on each core and without retries
    #[arg(long, value_name = "ROUNDS")]
    stress: Option<NonZero<usize>>,
    /// With --stress, run only the jobs whose labels contain this text, such as `lockctl run` (can be repeated)
    #[arg(long, value_name = "TEXT", requires = "stress")]
    job: Vec<String>,
    /// With --job, run only the tests whose names contain this text
    #[arg(long, value_name = "TEXT", requires = "job")]
    filter: Option<String>,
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
    let jobs: Vec<Job> = build(tier, args.weekly, &skipped)?;
    println!("Built in {}", format_duration(started.elapsed()));
    if let Some(rounds) = args.stress {
        skipped.print("the tests");
        let selected: Vec<Job> = stress::select(jobs, &args.job, args.filter.as_deref())?;
        return stress::run(&selected, rounds, &logs, || requested_scale.unwrap_or_else(choose_scale));
    }
    // An earlier pass may have needed a retry.
    let again = args.again || args.no_retry;
    let pending: Vec<&Job> = jobs.iter().filter(|job| again || !job.has_passed()).collect();
    pending.iter().for_each(|job| job.clear_results());

    let scale: u32 = requested_scale.unwrap_or_else(choose_scale);
    let runner = Runner::new(&logs);
    let mut outcomes: Vec<Outcome<'_>> = runner.run(&pending, scale);
    for outcome in &mut outcomes {
        if !args.no_retry && outcome.job.can_retry() {
            runner.retry_timeouts(outcome);
        }
        if outcome.failed.is_empty() {
            outcome.job.record_pass()?;
        }
    }

    outcomes.iter().for_each(Outcome::print_retries);
    outcomes.iter().for_each(Outcome::print_failures);
    let tally: Tally = print_summary(&jobs, &outcomes, scale)?;
    skipped.print("the tests");
    ensure!(
        outcomes.iter().all(|outcome| outcome.failed.is_empty()),
        "test-all: {tally}; each failure is shown above, with the command that repeats it"
    );
    if !args.full {
        println!(
            "`cargo xtask test-all --full` adds the slow tests, including those on MySQL, Kubernetes and S3."
        );
    }
    println!("test-all: {tally}, in {}", format_duration(started.elapsed()));
    Ok(())
}

/// Builds the tests of `tier` and the tiers below it whose servers are available, and returns their jobs.
fn build(tier: Tier, is_weekly: bool, skipped: &Skipped) -> Result<Vec<Job>> {
    let packages: Vec<Package> = workspace::packages()?;
    let mut jobs = Vec::new();
    for features in [Features::Common].into_iter().chain(is_weekly.then_some(Features::All)) {
        let is_wanted = |package: &Package, target: &Target| {
            tiers::of(package, target, features).is_some_and(|first| first <= tier)
                && (target.kind == ["lib"] || !skipped.servers().any(|server| target.needs(server)))
        };
        let programs = artifacts::build_tests(&packages, features, is_wanted)?;
        jobs.extend(jobs::list(&packages, &programs, tier, features)?);
    }
    jobs.retain(|job| is_weekly || job.label != jobs::OVERLAPS);
    jobs::schedule(&mut jobs);
    Ok(jobs)
}

fn choose_scale() -> u32 {
    // A brief spike must not slow down the whole run.
    let slowdown: f64 = slowdown::measure().min(slowdown::measure());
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
    let retries: usize = outcomes.iter().map(|outcome| outcome.retried.len()).sum();
    println!("Time scale: {scale}. Retries after a timeout on a slow machine: {retries}.");
    if retries > 0 {
        println!(
            "Their failures are shown above. If nothing else was using this machine, treat each as a bug."
        );
    }
    let mut tally = Tally::default();
    for outcome in outcomes {
        tally.passed += outcome.tally.passed;
        tally.failed += outcome.failed.len() as u64;
    }
    Ok(tally)
}
