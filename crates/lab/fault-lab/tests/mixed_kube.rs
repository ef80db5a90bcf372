//! The mixed workload on a Kubernetes API server.

mod common;

use anyhow::Result;
use common::{CONTROL, MIXED_WORKLOAD, run};

#[test]
fn guarantees_hold_under_http_faults() -> Result<()> {
    run("kube", MIXED_WORKLOAD)
}

#[test]
fn hidden_write_conflicts_are_detected() -> Result<()> {
    run("kube", CONTROL)
}
