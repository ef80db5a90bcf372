//! Runs one scenario of the lab as a test.

use std::{path::Path, process::Command};

use anyhow::{Result, ensure};
use serde_json::json;
use test_cluster::timing::TIMED_OUT;

pub(crate) const MIXED_WORKLOAD: u32 = 73;
pub(crate) const CONTROL: u32 = 74;

/// The seed is fixed so that every change is tested with the same faults. `cargo xtask faults` tries others.
const SEED: u64 = 1;

pub(crate) fn run(backend: &str, fault: u32) -> Result<()> {
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fault-{fault}-{backend}"));
    let options = json!({ "backend": [backend], "fault": [fault], "seed": SEED, "out": out });
    let output = Command::new(env!("CARGO_BIN_EXE_fault-lab")).arg(options.to_string()).output()?;
    let report = String::from_utf8(output.stdout)?;
    println!("{}{report}", String::from_utf8_lossy(&output.stderr));
    let command = format!("cargo xtask faults --backend {backend} --fault {fault} --seed {SEED}");
    // A slow machine can make a run invalid, so `test-all` may retry that. It must never retry a violation.
    ensure!(!report.contains("INVALID"), "{TIMED_OUT} the run was invalid; to repeat it, run `{command}`");
    ensure!(output.status.success(), "the scenario failed; to repeat it, run `{command}`");
    Ok(())
}
