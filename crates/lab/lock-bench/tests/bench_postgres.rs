//! Runs a benchmark on a real PostgreSQL. This is a separate test binary, because it would disturb other measurements.

use std::{fs, process::Command};

use anyhow::Result;
use serde_json::Value;

/// The server accepts 500 connections. The pools of the other subjects fit only if each is closed after its run, and
/// 501 lockers never fit.
#[test]
fn failing_subject_does_not_affect_the_other_rows() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let json = dir.path().join("report.json");
    let output = Command::new(env!("CARGO_BIN_EXE_lock-bench"))
        .args("run --quick --backend postgres --rounds 1 --slice 400".split(' '))
        .args("--case keys --tasks 100 --case handover --contenders 501 --json".split(' '))
        .arg(&json)
        .output()?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!output.status.success(), "{printed}");
    let failed: Vec<&str> = printed.lines().filter(|line| line.contains("failed: ")).collect();
    assert!(matches!(failed[..], [line] if line.contains("lock-postgres")), "{printed}");
    let report: Value = serde_json::from_slice(&fs::read(json)?)?;
    let loads: &Vec<Value> = report["loads"].as_array().expect("there are loads");
    assert_eq!(loads.len(), 4, "{printed}");
    assert_eq!(loads[3]["failures"][0]["name"], "lock-postgres", "{printed}");
    Ok(())
}

#[test]
fn writes_case_reports_more_wal_for_a_longer_queue() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let json = dir.path().join("report.json");
    let output = Command::new(env!("CARGO_BIN_EXE_lock-bench"))
        .args("run --quick --backend postgres --case writes --json".split(' '))
        .arg(&json)
        .output()?;
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&fs::read(json)?)?;
    let wal = |index: usize| report["burdens"][index]["figures"]["bytes of WAL per cycle"].as_f64();
    assert!(Some(0.0) < wal(0) && wal(0) < wal(2), "{report}");
    Ok(())
}
