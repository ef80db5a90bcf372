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
fn guarantees_hold_on_mysql() -> Result<()> {
    run("mysql", MIXED_WORKLOAD)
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

const SHARED_DATABASE: u32 = 83;

#[test]
fn an_application_can_share_postgres() -> Result<()> {
    run("postgres", SHARED_DATABASE)
}

#[test]
fn an_application_can_share_mysql() -> Result<()> {
    run("mysql", SHARED_DATABASE)
}

#[test]
fn rejected_logins_of_the_application_are_detected() -> Result<()> {
    ["postgres", "mysql"].into_iter().try_for_each(|backend| run(backend, CONTROL))
}

const ROLLOUTS: [u32; 2] = [76, 77];

#[test]
fn guarantees_hold_while_switching_from_redis_to_etcd() -> Result<()> {
    ROLLOUTS.into_iter().try_for_each(|rollout| run("etcd", rollout))
}

#[test]
fn guarantees_hold_while_switching_from_postgres_to_redis() -> Result<()> {
    ROLLOUTS.into_iter().try_for_each(|rollout| run("setnx", rollout))
}
