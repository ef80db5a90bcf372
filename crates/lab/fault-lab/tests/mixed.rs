//! The mixed workload on the backends that have every feature.

mod common;

use anyhow::Result;
use common::{CONTROL, MIXED_WORKLOAD, run};

#[test]
fn guarantees_hold_on_redis() -> Result<()> {
    run("setnx", MIXED_WORKLOAD)
}

#[test]
fn guarantees_hold_on_postgres() -> Result<()> {
    run("postgres", MIXED_WORKLOAD)
}

#[test]
fn guarantees_hold_on_etcd() -> Result<()> {
    run("etcd", MIXED_WORKLOAD)
}

#[test]
fn guarantees_hold_on_zookeeper() -> Result<()> {
    run("zk", MIXED_WORKLOAD)
}

#[test]
fn a_client_on_another_server_is_detected() -> Result<()> {
    run("setnx", CONTROL)
}
