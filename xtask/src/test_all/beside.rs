//! Test programs, run beside each other: most tests wait for leases, and not for a processor.

use std::{env, fs, path::Path, sync::Mutex, thread, time::SystemTime};

use anyhow::{Context, Result, bail};
use duct::Expression;
use test_cluster::process;

use super::Tally;
use crate::{
    conformance,
    programs::Program,
    progress::{Progress, read, tail},
    workspace::{self, Package},
};

/// How many programs run at once, and how many tests of each.
const LANES: usize = 2;
const THREADS: &str = "4";

/// A call of a test program.
struct Call {
    package: String,
    label: String,
    command: Expression,
    /// What a person types to repeat it, without the name of a test.
    typed: String,
}

/// The tests of a package, which run again only if one of its programs was built since they passed. What else they need
/// of this repository is compiled into them.
struct Tests<'a> {
    package: &'a Package,
    programs: Vec<&'a Program>,
}

/// Runs the tests in `programs`, or those that may fail now if not `all`.
pub(super) fn run(packages: &[Package], programs: &[Program], logs: &Path, all: bool) -> Result<Tally> {
    let passed = workspace::target().join("passed");
    fs::create_dir_all(&passed).context("cannot keep what passed")?;
    let of = |package| Tests {
        package,
        programs: programs.iter().filter(|program| program.manifest == package.manifest_path).collect(),
    };
    let tests: Vec<_> = packages.iter().map(of).filter(|tests| !tests.programs.is_empty()).collect();
    let has_passed = |tests: &&Tests| {
        let since = modified(&passed.join(&tests.package.name));
        !all && since.is_some_and(|since| tests.built().is_some_and(|built| built < since))
    };
    let (same, changed): (Vec<_>, Vec<_>) = tests.iter().partition(has_passed);
    for tests in same {
        println!("✓ {} has passed, and nothing has changed since", tests.package.name);
    }

    for tests in &changed {
        conformance::forget(&tests.package.name)?;
    }
    let mut calls: Vec<_> = changed.iter().rev().flat_map(|tests| tests.calls()).collect();
    // The longest first, so that no processor waits for them in the end: those of whole programs, and the suite. Of the
    // others, slots that move take longest, and stand near the end of the alphabet.
    calls.sort_by_key(|call| call.package.starts_with("lock-") && !call.label.contains("conformance"));
    let (calls, ended) = (Mutex::new(calls.into_iter()), Mutex::new((Tally::default(), Vec::new())));
    thread::scope(|scope| {
        for _ in 0..LANES {
            scope.spawn(|| {
                while let Some(call) = { calls.lock().expect("no lane panics").next() } {
                    let log = logs.join(format!("{}.log", call.label.replace([' ', ':'], "-")));
                    let result = call.run(&log);
                    let mut ended = ended.lock().expect("no lane panics");
                    ended.0.add(&read(&log));
                    if let Err(failure) = result {
                        ended.1.push((call.package, failure));
                    }
                }
            });
        }
    });
    let (tally, failed) = ended.into_inner().expect("no lane panics");
    for tests in changed {
        if !failed.iter().any(|(package, _)| *package == tests.package.name) {
            fs::write(passed.join(&tests.package.name), "").context("cannot keep what passed")?;
        }
    }
    failed.iter().for_each(|(_, failure)| println!("\n{failure:#}"));
    if !failed.is_empty() {
        bail!("test-all: {tally}; what to type to repeat a test stands above");
    }
    Ok(tally)
}

impl Tests<'_> {
    /// When the newest of its programs was built.
    fn built(&self) -> Option<SystemTime> {
        self.programs.iter().map(|program| modified(&program.path)).max().flatten()
    }

    fn calls(&self) -> Vec<Call> {
        let package = &self.package.name;
        let data = process::memory().map_or_else(env::temp_dir, Path::to_owned);
        let call = |label: String, command: Expression, typed| Call {
            package: package.clone(),
            label,
            command: command.env("RUST_LIB_BACKTRACE", "0").env(process::DATA_VARIABLE, &data),
            typed,
        };
        let mut calls = Vec::new();
        for program in self.programs.iter().filter(|program| program.is_test) {
            let name = &program.name;
            if name.starts_with(conformance::TEST) {
                for run in conformance::Run::all(package, program) {
                    let short = package.trim_start_matches("lock-");
                    let typed = format!("cargo xtask conformance --backend {short} --filter");
                    calls.push(call(run.label(), run.command(), typed));
                }
                continue;
            }
            let target = match program.kind.as_str() {
                kind @ ("bin" | "test") => format!("--{kind} {name}"),
                _ => "--lib".to_owned(),
            };
            let command = duct::cmd!(&program.path).dir(program.home()).env("RUST_TEST_THREADS", THREADS);
            let typed = format!("cargo test --package {package} --all-features {target} --");
            calls.push(call(format!("{package} {name}"), command, typed));
        }
        calls
    }
}

impl Call {
    fn run(&self, log: &Path) -> Result<()> {
        let progress = Progress::start(&self.label);
        let succeeded = progress.run(&self.command, log);
        progress.finish(matches!(succeeded, Ok(true)));
        if succeeded? {
            return Ok(());
        }
        let repeat = |test: &str| format!("To repeat it: {} {test}\n", self.typed);
        let repeats: String = failures(&read(log)).into_iter().map(repeat).collect();
        bail!("{}\n{repeats}All of its output: {}", tail(log), log.display())
    }
}

/// The names in lines like `test lease::a_loss_is_final ... FAILED`.
pub(crate) fn failures(output: &str) -> Vec<&str> {
    output
        .lines()
        .filter_map(|line| line.strip_prefix("test ")?.strip_suffix("FAILED")?.split_whitespace().next())
        .collect()
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}
