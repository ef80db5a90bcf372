//! Runs the shipped locks in one thread, in virtual time, from one seed, and searches for races.

mod bugs;
mod checker;
mod claims;
mod events;
mod evictions;
mod faults;
mod host;
mod keys;
mod locks;
#[expect(unsafe_code, reason = "it replaces functions of the C library")]
mod machine;
mod network;
mod operator;
mod order;
mod process;
mod queue;
mod redis;
mod reservations;
mod rng;
mod rules;
mod search;
mod server_state;
mod stream;
mod trace;
mod verdict;
mod worker;
mod workload;
mod world;

use std::{collections::BTreeMap, num::NonZeroUsize, process::ExitCode, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum, value_parser};

use crate::{
    bugs::{Bug, Finder},
    events::Event,
    locks::Lock,
    search::Search,
};

/// Runs the real lock code against simulated servers in virtual time, and searches for race conditions.
///
/// Each run is determined by its seed. When a run fails, the simulator removes the events that aren't needed to
/// reproduce the failure, and prints a trace of the rest.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask sim", bin_name = "cargo xtask sim")]
struct Arguments {
    /// Simulate only this backend and workload (can be repeated).
    #[arg(long = "lock")]
    locks: Vec<Lock>,
    /// How many seconds to search for.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// The first new seed to try. The default is different each time. Seeds that have failed in the past run first.
    #[arg(long)]
    seed: Option<u64>,
    /// The number of simulations to run in parallel.
    #[arg(long, default_value_t = search::cpu_count())]
    jobs: NonZeroUsize,
    /// Run only the seed given by `--seed`, and print a full trace.
    #[arg(long, requires = "seed")]
    story: bool,
    /// Replay that seed with only these events, for example `f3,w1.20`.
    #[arg(long, requires = "seed", value_delimiter = ',')]
    only: Option<Vec<Event>>,
    /// Test the simulator itself: inject each bug in `planted.toml`, and check that the search or a test finds it.
    #[arg(long, conflicts_with_all = ["story", "only", "report"])]
    planted: bool,
    /// With `--planted`, inject only the Lua script bugs that are found within seconds.
    #[arg(long, requires = "planted")]
    quick: bool,
    /// Inject the bug with this name from `planted.toml`.
    #[arg(long, value_name = "NAME")]
    plant: Option<String>,
    /// Run only the seed given by `--seed`, and print the outcome as JSON.
    #[arg(long, hide = true, requires = "seed")]
    report: bool,
}

impl Arguments {
    /// Returns the bugs to inject.
    fn bugs(&self) -> Result<BTreeMap<String, Bug>> {
        if let Some(name) = &self.plant {
            let named = bugs::all()?.remove_entry(name);
            return Ok([named
                .with_context(|| format!("crates/lab/lock-sim/planted.toml has no bug named {name:?}"))?]
            .into());
        }
        let mut all = if self.planted { bugs::all()? } else { BTreeMap::new() };
        let is_chosen = |finder: &Finder| {
            self.locks.is_empty() || matches!(finder, Finder::Lock(lock) if self.locks.contains(lock))
        };
        all.retain(|_, bug| {
            is_chosen(&bug.finder) && bug.part_of.is_empty() && (bug.is_quick() || !self.quick)
        });
        ensure!(!(self.planted && all.is_empty()), "no bug in planted.toml matches these options");
        Ok(all)
    }
}

/// Seeds that have failed because of a bug in a lock or in a check. A search runs those for its backends first.
const REGRESSION_SEEDS: [(Lock, u64); 16] = [
    (Lock::Setnx, 1_000_921),
    (Lock::Setnx, 1_018_131),
    (Lock::SetnxPermits, 1_798_652_904_155),
    (Lock::SetnxFailover, 1_799_546_874_037),
    (Lock::SetnxFailover, 1_799_546_874_041),
    (Lock::Redlock, 139),
    (Lock::Redlock, 292),
    (Lock::Redlock, 1058),
    (Lock::Redlock, 200_006),
    (Lock::Redlock, 300_432),
    (Lock::Redlock, 400_083),
    (Lock::Redlock, 1_000_004),
    (Lock::Redlock, 1_000_329),
    (Lock::Redlock, 1_000_519),
    (Lock::Redlock, 1_002_623),
    (Lock::Redlock, 1_011_600),
];

/// The time limit for a run, which normally takes a second or two. Without it, a lock that never yields would block the
/// search forever.
const MAX_RUN_SECONDS: u32 = 120;

fn main() -> Result<ExitCode> {
    ensure!(
        cfg!(target_os = "linux"),
        "the simulation requires Linux, because it replaces the system clocks"
    );
    let arguments = Arguments::parse();
    let bugs = arguments.bugs()?;
    let passed = if !bugs.values().all(Bug::is_built_in) {
        bugs::run_copy()?
    } else if arguments.story || arguments.report || arguments.only.is_some() {
        bugs.into_values().for_each(bugs::inject);
        run(arguments)?
    } else if arguments.planted {
        let found = bugs.iter().map(|(name, bug)| finds(name, bug, &arguments));
        found.collect::<Result<Vec<_>>>()?.into_iter().all(|found| found)
    } else {
        search(arguments)?
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs a single seed, and returns whether nothing failed.
fn run(arguments: Arguments) -> Result<bool> {
    if let Some(only) = arguments.only {
        events::allow_only(only.into_iter().collect());
    }
    // Tokio catches panics in tasks. Any other panic exits the process before it prints its outcome.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        verdict::fail(format!("panic: {panic}"));
    }));
    machine::kill_after(MAX_RUN_SECONDS);
    let lock = arguments.locks.first().copied().unwrap_or(Lock::Setnx);
    let run = || world::simulate(lock, arguments.seed.unwrap_or(1));
    let outcome = if arguments.story { with_trace(run) } else { run() };
    if arguments.report && !arguments.story {
        println!("{}", serde_json::to_string(&outcome)?);
    } else {
        let failure = outcome.failure.as_deref().unwrap_or("nothing failed");
        println!("after {} s of virtual time: {failure}", outcome.time / 1000);
    }
    Ok(outcome.failure.is_none())
}

/// Runs a search, and prints the trace of a failure. Returns whether all runs passed.
fn search(arguments: Arguments) -> Result<bool> {
    let locks = if arguments.locks.is_empty() { Lock::value_variants().to_vec() } else { arguments.locks };
    let time = Duration::from_secs(arguments.seconds);
    let first = arguments.seed.unwrap_or_else(fresh_seed);
    let search = Search { locks, first, time, jobs: arguments.jobs.get(), bug: arguments.plant };
    let (found, totals) = search.run(&REGRESSION_SEEDS, search::MAX_FAILURES)?;
    println!(
        "{} runs (new seeds started at {first}), {} minutes of virtual time",
        totals.runs,
        totals.time / 60_000
    );
    println!(
        "{}",
        totals.counts.iter().map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
    );
    let Some(found) = found else {
        ensure!(totals.counts.contains_key("holds"), "no run acquired a lock, so nothing was checked");
        println!(
            "No run failed. Errors and lost locks are expected under faults, and don't violate a guarantee."
        );
        return Ok(true);
    };
    println!("Minimizing this failure: {found}");
    search.replay(&search.shrink(found, time.clamp(Duration::from_secs(60), Duration::from_secs(600)))?)?;
    Ok(false)
}

/// Returns whether an injected bug is found.
fn finds(name: &str, bug: &Bug, arguments: &Arguments) -> Result<bool> {
    let lock = match &bug.finder {
        Finder::Lock(lock) => *lock,
        Finder::Test(test) => {
            let failure = bugs::failure_of(test, name)?;
            match &failure {
                Some(failure) => println!("{failure}\n{name}: found by `cargo test {test}`"),
                None => println!("{name}: NOT FOUND by `cargo test {test}`"),
            }
            return Ok(failure.is_some());
        }
    };
    let search = Search {
        locks: vec![lock],
        first: arguments.seed.or(bug.seed).unwrap_or(1),
        time: Duration::from_secs(arguments.seconds),
        jobs: arguments.jobs.get(),
        bug: Some(name.to_owned()),
    };
    let (found, totals) = search.run(&[], 1)?;
    if let Some(found) = &found {
        ensure!(found.kind() != Some("crash"), "{name}: the run crashed instead of finding the bug: {found}");
        ensure!(search.passes_without_bug(found)?, "{name}: the run also fails without the bug: {found}");
    }
    let was_injected = bug.file.is_some() || totals.counts.contains_key("scripts with an injected bug");
    ensure!(was_injected, "{name}: no script contains the text to replace; update planted.toml");
    match &found {
        Some(_) => println!("{name}: found after {} runs", totals.runs),
        None => println!("{name}: NOT FOUND in {} runs", totals.runs),
    }
    Ok(found.is_some())
}

fn fresh_seed() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(1, |since| since.as_secs()) * 1000
}

/// Runs `work`, and prints all events together with the locks' log messages.
fn with_trace<T>(work: impl FnOnce() -> T) -> T {
    trace::enable();
    let logs =
        tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).without_time().with_ansi(false);
    tracing::subscriber::with_default(logs.with_writer(|| trace::Log).finish(), work)
}
