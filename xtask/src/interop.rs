//! `cargo xtask interop`: runs all tests of `lock-interop`, including those against Python and Java libraries.

use anyhow::{Result, ensure};
use test_cluster::{needs::Need, peers};

use crate::{
    setup::{self, Consent},
    util::{artifacts, workspace},
};

/// The tests that `test-all --full` leaves out.
const EXTRA_TESTS: [&str; 3] = ["redis_py", "kazoo", "curator"];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let clients = [&peers::ETCDCTL, &peers::PYTHON_LIBRARIES, &peers::CURATOR];
    setup::ensure(&setup::required().chain(clients).collect::<Vec<&Need>>(), &args.consent)?;
    let build = ["test", "--no-run", "--test", "interop"].into_iter().chain(artifacts::WORKSPACE);
    let binary = artifacts::build_one("interop", build)?;
    let tests = |flags: &[&str]| duct::cmd(&binary, flags).env(peers::ALL_VARIABLE, "1");

    let listing: String = tests(&["--list"]).read()?;
    for test in EXTRA_TESTS {
        let is_listed = listing.lines().any(|line| line.strip_suffix(": test") == Some(test));
        ensure!(is_listed, "lock-interop has no test called {test}; if it was renamed, update {}", file!());
    }
    workspace::run_checked(&tests(&["--include-ignored"]), "interop: a test failed; see above").map(drop)
}
