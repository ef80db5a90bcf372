//! Runs the conformance suite through PgBouncer in transaction mode.

mod suite;

use std::process::ExitCode;

fn main() -> ExitCode {
    suite::run::<true>()
}
