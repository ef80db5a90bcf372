//! `cargo xtask test-all`: all tests, on real servers. `cargo xtask check-all`: whatever else a change must pass.

mod beside;
mod steps;
mod tally;

use std::{path::PathBuf, time::Instant};

use anyhow::{Result, bail};

use self::steps::Step;
pub(crate) use self::{beside::failures, tally::Tally};
use crate::{
    conformance::{self, Report},
    docker, programs,
    progress::{self, Progress, human, read, tail},
    setup::{self, Consent},
    workspace,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run also the tests of packages that have passed, and of which nothing was built since
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let started = Instant::now();
    setup::ensure(setup::LOCKS, &args.consent)?;
    let logs = logs("test-all")?;
    let packages = workspace::packages()?;
    println!("Building the tests");
    let targets = steps::tested(&packages);
    let words = ["test", "--no-run", "--lib", "--bins"].into_iter().chain(programs::ALL);
    let programs = programs::build(words.chain(targets))?;
    println!("They are built after {}", human(started.elapsed()));
    let mut tally = beside::run(&packages, &programs, &logs, args.again)?;
    tally.add(&run_all(&[Step::doctests()], &logs)?);
    println!("\n{}\n\n{tally}", Report::read(&conformance::directory())?);
    println!("test-all: passed in {}", human(started.elapsed()));
    Ok(())
}

#[derive(clap::Args)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn check(args: &CheckArgs) -> Result<()> {
    let started = Instant::now();
    setup::ensure(setup::LOCKS, &args.consent)?;
    let logs = logs("check-all")?;
    let engine = docker::engine();
    let steps = steps::checks(&workspace::packages()?, engine.is_ok());
    run_all(&steps, &logs)?;
    if let Err(reason) = engine {
        println!("\nLeft out, for want of containers: {reason:#}");
        let listed = read(&logs.join(format!("{}.log", steps::LEFT_OUT)));
        listed.lines().filter_map(|line| line.strip_suffix(": test")).for_each(|name| println!("  {name}"));
    }
    println!("check-all: {} steps passed in {}", steps.len(), human(started.elapsed()));
    Ok(())
}

fn logs(command: &str) -> Result<PathBuf> {
    let logs = workspace::target().join(command);
    workspace::empty(&logs)?;
    Ok(logs)
}

/// Runs steps up to the first that fails, and returns what they wrote.
fn run_all(steps: &[Step], logs: &std::path::Path) -> Result<String> {
    let log = |step: &Step| logs.join(format!("{}.log", step.name));
    let early =
        |step: &Step| step.starts_early.then(|| progress::start(&step.command(), &log(step))).transpose();
    let early = steps.iter().map(early).collect::<Result<Vec<_>>>()?;
    let mut written = String::new();
    for (index, (step, early)) in steps.iter().zip(early).enumerate() {
        let progress = Progress::start(format!("[{}/{}] {}", index + 1, steps.len(), step.name));
        let log = log(step);
        let succeeded = match early {
            Some(running) => progress.wait(running, &log)?,
            None => progress.run(&step.command(), &log)?,
        };
        progress.finish(succeeded);
        if !succeeded {
            println!("\n$ {step}\n{}\n\nAll of its output: {}", tail(&log), log.display());
            bail!("{} failed; to repeat it alone: {step}", step.name);
        }
        written += &read(&log);
    }
    Ok(written)
}
