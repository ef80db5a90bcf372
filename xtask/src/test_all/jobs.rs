//! Lists the jobs of `test-all`.

use std::{env, path::Path, time::SystemTime};

use anyhow::{Context, Result};
use duct::cmd;
use test_cluster::process;
use walkdir::{DirEntry, WalkDir};

use crate::{
    conformance,
    runner::{Job, modified},
    test_all::tiers::TESTED_TWICE,
    util::{
        artifacts::{Features, Program},
        workspace::{self, Package, Tier},
    },
};

/// How many tests of one binary run concurrently. Most tests wait for a server or a lease much of the time.
const THREADS: &str = "4";

/// The jobs that take longest, by how their labels start, with the average share of a core that each uses in percent.
/// The runner prefers them in this order, but starts a later one if they don't fit. `/usr/bin/time` does not count
/// the servers; measure with `perf stat -e task-clock`.
const SLOWEST_JOBS: [(&str, usize); 27] = [
    (OVERLAPS, 200),
    ("lock-setnx conformance (failover)", 15),
    ("lock-sharded moves", 140),
    ("shop sales", 140),
    ("fault-lab mixed_", 80),
    ("fault-lab mixed", 100),
    ("lock-redlock conformance", 65),
    ("lock-etcd conformance", 75),
    ("lockctl run", 60),
    ("lock-zk conformance", 50),
    ("lock-postgres conformance", 50),
    ("lock-mysql conformance", 80),
    ("lock-redlock integration", 70),
    ("lock-interop", 80),
    ("lock-sharded conformance", 60),
    ("lock-kube conformance", 70),
    ("lock-zk integration", 70),
    ("lock-postgres integration", 70),
    ("lock-etcd integration", 70),
    (DOCTESTS, 70),
    ("lock-object conformance", 60),
    ("lock-mysql integration", 50),
    ("lock-setnx", 30),
    ("lock-kube integration", 30),
    ("lock-object integration", 30),
    ("lockctl kube", 10),
    ("lockctl s3", 10),
];

/// The share of a core that any other job is assumed to use.
const DEFAULT_CPU_PERCENT: usize = 30;

/// The job for a test that keeps dozens of processes busy. Tests that run concurrently with it time out.
pub(super) const OVERLAPS: &str = "lock-postgres overlaps";

/// Marks the label of the job for a binary's `#[ignore]` tests, which spend most of their time waiting.
const SLOW_SUFFIX: &str = " (slow)";

const DOCTESTS: &str = "doctests";

/// Returns the jobs of `tier` and the tiers below it, for `programs` that were built with `features`.
pub(super) fn list(
    packages: &[Package],
    programs: &[Program],
    tier: Tier,
    features: Features,
) -> Result<Vec<Job>> {
    let mut jobs: Vec<Job> = vec![doctests(packages, features)];
    for package in packages {
        let package_programs = || programs.iter().filter(|program| program.manifest == package.manifest_path);
        for program in package_programs().filter(|program| program.is_test) {
            let used = package_programs().filter(|other| !other.is_test || *other == program);
            let built: Option<SystemTime> = used.filter_map(|program| modified(&program.path)).max();
            jobs.extend(jobs_for(package, program, tier)?.into_iter().map(|job| Job { built, ..job }));
        }
    }
    if features == Features::All {
        jobs.iter_mut().for_each(|job| job.label += " (all features)");
    }
    Ok(jobs)
}

/// Sorts `jobs` so that the longest come first, and sets their environment and their share of the CPU.
pub(super) fn schedule(jobs: &mut [Job]) {
    jobs.sort_by_cached_key(|job| (rank(job).unwrap_or(usize::MAX), job.label.clone()));
    let data_dir = process::tmpfs_dir().map_or_else(env::temp_dir, Path::to_owned);
    for job in jobs {
        job.variables.extend([
            ("RUST_TEST_THREADS", THREADS.into()),
            // Otherwise the idle threads of each server that is written in Go spin on the other cores.
            ("GOMAXPROCS", "1".into()),
            ("RUST_BACKTRACE", "0".into()),
            (process::DATA_VARIABLE, data_dir.clone().into()),
        ]);
        job.is_long = rank(job).is_some();
        job.cpu_percent = rank(job).map_or(DEFAULT_CPU_PERCENT, |rank| SLOWEST_JOBS[rank].1);
        if job.label.contains(SLOW_SUFFIX) {
            job.cpu_percent = job.cpu_percent.min(DEFAULT_CPU_PERCENT);
        }
    }
}

fn doctests(packages: &[Package], features: Features) -> Job {
    let is_excluded = |package: &&Package| match features {
        // It has no doctests, and searching for them would compile its library with optimizations.
        Features::Common => package.name == "lock-model",
        Features::All => package.has_library() && !TESTED_TWICE.contains(&package.name.as_str()),
    };
    let exclusions = packages.iter().filter(is_excluded).flat_map(|package| ["--exclude", &package.name]);
    let flags = ["test", "--doc"].into_iter().chain(features.arguments()).chain(exclusions).chain(["--"]);
    let flags: Vec<String> = flags.map(str::to_owned).collect();
    let command_line = format!("cargo {}", flags.join(" "));
    Job { label: DOCTESTS.to_owned(), command_line, flags, built: last_edit(), ..Job::default() }
}

/// Returns when a file of the workspace was last changed. Doctests have no binary, and some are in the guides.
fn last_edit() -> Option<SystemTime> {
    let is_source = |entry: &DirEntry| entry.file_name() != "target" && entry.file_name() != ".git";
    let files = WalkDir::new(workspace::root()).into_iter().filter_entry(is_source).flatten();
    files.filter_map(|file| modified(file.path())).max()
}

fn rank(job: &Job) -> Option<usize> {
    SLOWEST_JOBS.iter().position(|(start, _)| job.label.starts_with(start))
}

fn jobs_for(package: &Package, program: &Program, tier: Tier) -> Result<Vec<Job>> {
    let job = || Job::new(&package.name, program);
    let mut jobs = if program.name.starts_with(conformance::TARGET_PREFIX) {
        conformance::Run::all(&package.name, program, tier).iter().map(conformance::Run::job).collect()
    } else {
        vec![job()]
    };
    if tier >= Tier::Full && has_slow_tests(program)? {
        let slow = || Job { label: job().label + SLOW_SUFFIX, ..job().with_flag("--ignored") };
        if job().label == "lock-postgres integration" {
            let filter = "overlaps::";
            jobs.push(Job { label: OVERLAPS.to_owned(), filter: Some(filter.to_owned()), ..slow() });
            jobs.push(slow().with_flag("--skip").with_flag(filter));
        } else {
            jobs.push(slow());
        }
    }
    Ok(jobs)
}

/// Returns whether the binary has tests that are marked `#[ignore]`. A conformance property that doesn't apply to a
/// backend is only skipped when it runs, so it isn't listed.
fn has_slow_tests(program: &Program) -> Result<bool> {
    let listing: String = cmd(&program.path, ["--list", "--ignored"])
        .dir(program.package_dir())
        .read()
        .with_context(|| format!("cannot list the tests of {}", program.path.display()))?;
    Ok(listing.lines().any(|line| line.ends_with(": test")))
}
