//! Tests the conformance suite with injected bugs. Each bug must make one property fail for the expected reason, and
//! the property must pass without the bug.

mod bug;
mod fixture;
mod store;

use std::{panic, process::ExitCode};

use anyhow::{Context, Result, bail, ensure};
use libtest_mimic::{Arguments, Trial};
use lock_conformance::{AnyFixture, Property, properties};
use test_cluster::timing::is_timeout;

use bug::{Bug, CASES, Case, Implementation};
use fixture::BuggyFixture;

fn main() -> ExitCode {
    // Properties are expected to panic here, and `check` examines their messages.
    panic::set_hook(Box::new(|_| {}));
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(8);
    let trials = CASES.iter().map(|case| {
        let name = format!("{:?} is caught by {}", case.bug, case.caught_by);
        Trial::test(name, || check(case).map_err(|error| format!("{error:#}").into()))
    });
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

fn check(case: &Case) -> Result<()> {
    let property = find(case.caught_by)?;
    run_property(&property, None, case.bug.implementation())
        .context("without the bug the property must hold")?;
    let Err(caught) = run_property(&property, Some(case.bug), case.bug.implementation()) else {
        bail!("the bug was not caught");
    };
    let reason = format!("{caught:#}");
    ensure!(reason.contains(case.message), "expected {:?} as the reason, got: {reason}", case.message);
    let is_safety_failure = ["exclusion::", "tokens::"].iter().any(|group| case.caught_by.starts_with(group));
    ensure!(!(is_safety_failure && is_timeout(&reason)), "test-all would retry this failure: {reason}");
    Ok(())
}

fn run_property(property: &Property, bug: Option<Bug>, implementation: Implementation) -> Result<()> {
    property.check(async { Ok(AnyFixture::new(BuggyFixture::new(bug, implementation))) })
}

fn find(name: &str) -> Result<Property> {
    let has_name = |property: &Property| format!("{}::{}", property.group(), property.name()) == name;
    properties().into_iter().find(has_name).with_context(|| format!("there is no property {name}"))
}
