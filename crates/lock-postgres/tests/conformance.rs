//! Runs the conformance suite against a real PostgreSQL server.

mod suite;

use std::process::ExitCode;

fn main() -> ExitCode {
    suite::run::<false>()
}
