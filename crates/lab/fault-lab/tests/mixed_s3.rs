//! The mixed workload on MinIO.

mod common;

use anyhow::Result;
use common::{CONTROL, MIXED_WORKLOAD, run};

#[test]
fn guarantees_hold_under_http_faults() -> Result<()> {
    run("s3", MIXED_WORKLOAD)
}

#[test]
fn hidden_write_conflicts_are_detected() -> Result<()> {
    run("s3", CONTROL)
}
