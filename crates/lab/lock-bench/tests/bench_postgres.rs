//! The bench on a real PostgreSQL. This is a test binary of its own, because it would disturb the other measurements.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
};

use anyhow::Result;
use serde_json::Value;
use tempfile::TempDir;

/// The server accepts 500 connections. The pools of the other subjects fit only if each is closed after its turn, and
/// 501 lockers never fit.
#[test]
fn a_subject_that_fails_costs_only_its_own_row() -> Result<()> {
    let dir: TempDir = tempfile::tempdir()?;
    let json: PathBuf = dir.path().join("report.json");
    let output: Output = Command::new(env!("CARGO_BIN_EXE_lock-bench"))
        .args("run --quick --backend postgres --rounds 1 --slice 400".split(' '))
        .args("--case keys --tasks 100 --case handover --contenders 501 --json".split(' '))
        .arg(&json)
        .output()?;
    let printed: String = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!output.status.success(), "{printed}");
    let failed: Vec<&str> = printed.lines().filter(|line| line.contains("failed: ")).collect();
    assert!(matches!(failed[..], [line] if line.contains("lock-postgres")), "{printed}");
    let report: Value = serde_json::from_slice(&fs::read(json)?)?;
    let loads: &Vec<Value> = report["loads"].as_array().expect("there are loads");
    assert_eq!(loads.len(), 4, "{printed}");
    assert_eq!(loads[3]["failures"][0]["name"], "lock-postgres", "{printed}");
    Ok(())
}
