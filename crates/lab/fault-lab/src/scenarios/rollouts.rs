//! The mixed workload with a maximum hold time, while clients switch from Redis to etcd or from PostgreSQL to Redis.

use anyhow::Result;
use test_cluster::{Postgres, Redis, Server};

use super::{Etcd, FaultSpec, Setnx};
use crate::{
    agent::Rollout,
    lab::{
        AgentOptions, Lab, ServerSetup,
        workload::{
            ClientFault::{Close, Hang, Kill, Pause},
            Workload,
        },
    },
};

/// The first rollout, in which the old clients have the tokens of another backend.
pub(super) const FIRST: u32 = 76;

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::custom(FIRST, "first rollout of a switch", &[Etcd, Setnx], |lab| roll_out(lab, Rollout::Old))
        .server_setup(ServerSetup::Single)
        .mixed(),
    FaultSpec::custom(77, "second rollout of a switch", &[Etcd, Setnx], |lab| {
        roll_out(lab, |_| Rollout::New)
    })
    .server_setup(ServerSetup::Single)
    .mixed(),
];

/// Runs clients that hold both locks together with `others`.
fn roll_out(lab: &Lab<'_>, others: fn(String) -> Rollout) -> Result<()> {
    let (url, _old): (String, Box<dyn Server>) = if lab.backend == Etcd {
        let redis = Redis::start()?;
        (redis.url(), Box::new(redis))
    } else {
        let postgres = Postgres::start()?;
        (postgres.url(), Box::new(postgres))
    };
    let options = |rollout| AgentOptions { max_hold: Some(lab.ttl), rollout, ..AgentOptions::default() };
    let mut workload = Workload::start(lab, options(Rollout::Both(url.clone())))?;
    workload.add_clients(2, &options(others(url)))?;
    workload.inject(vec![Hang, Hang, Kill, Close, Pause], 10)?;
    workload.finish()
}
