//! The mixed workload under random faults, and the controls that show that its checks can fail.

use std::net::SocketAddr;

use anyhow::Result;
use rand::RngExt;
use test_cluster::{Minio, Redis, Server, eventually};

use super::{Expected, FaultSpec, SETNX, Setnx};
use crate::{
    backend::Backend::{Etcd, Kube, Mysql, Postgres, S3, Zk},
    event::Invariant,
    gateway::{Gateway, RequestFault},
    lab::{
        AgentOptions, Lab, ServerSetup,
        workload::{
            ClientFault::{Close, Evict, Kill, Pause, Reset, Stall},
            TIMEOUT, Workload,
        },
    },
};

const CONTROL: Expected = Expected::Limitation(
    &[Invariant::Exclusion, Invariant::Tokens, Invariant::Owner, Invariant::Runs],
    "this control disables mutual exclusion, and the checker must notice",
);

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::custom(73, "mixed workload with client faults", &[Setnx, Etcd, Zk, Postgres, Mysql], |lab| {
        client_faults(lab, AgentOptions::default())
    })
    .server_setup(ServerSetup::Single)
    .mixed(),
    FaultSpec::custom(73, "mixed workload with HTTP faults", &[Kube, S3], http_faults)
        .server_setup(ServerSetup::Custom)
        .mixed(),
    FaultSpec::custom(74, "control: a client uses another server", SETNX, another_server)
        .server_setup(ServerSetup::Single)
        .mixed()
        .limitations(&[(Setnx, CONTROL)]),
    FaultSpec::custom(74, "control: write conflicts are hidden", &[Kube, S3], hidden_conflicts)
        .server_setup(ServerSetup::Custom)
        .mixed()
        .limitations(&[(Kube, CONTROL), (S3, CONTROL)]),
];

pub(super) fn client_faults(lab: &Lab<'_>, options: AgentOptions) -> Result<()> {
    let mut workload = Workload::start(lab, options)?;
    let mut faults = vec![Kill, Close, Pause, Stall, Evict { immediately: false }];
    faults.extend([Reset, Reset, Evict { immediately: true }].repeat(4));
    workload.inject(faults, 10)?;
    workload.finish()
}

fn http_faults(lab: &Lab<'_>) -> Result<()> {
    let (_server, gateway) = start_http_server(lab)?;
    let mut workload = Workload::start(lab, AgentOptions::at(gateway.address()))?;
    let fault = lab.begin_fault("requests are dropped, delayed, duplicated or get error responses");
    gateway.enable(
        0.3,
        &[
            RequestFault::Drop,
            RequestFault::DropResponse,
            RequestFault::Delay,
            RequestFault::DelayResponse,
            RequestFault::Duplicate,
            RequestFault::Replay,
            RequestFault::ErrorAfter,
            RequestFault::ErrorBefore,
        ],
    );
    let writes: usize = eventually("every kind of fault", TIMEOUT.get(), || gateway.affected_writes())?;
    fault.fired(format!("each kind of fault was among the first {writes} affected writes"));
    workload.inject(vec![Kill, Close, Pause, Stall], 5)?;
    fault.fired(format!("{} writes were affected in total", gateway.affected_writes()?));
    gateway.enable(0.0, &[]);
    fault.end();
    workload.finish()
}

fn another_server(lab: &Lab<'_>) -> Result<()> {
    let other = Redis::start()?;
    let mut workload = Workload::start(lab, AgentOptions::default())?;
    let fault = lab.begin_fault("a client uses another server");
    workload.add_clients(1, &AgentOptions::at(other.address()))?;
    fault.fired(workload.wait_for_overlap()?);
    fault.end();
    Ok(())
}

fn hidden_conflicts(lab: &Lab<'_>) -> Result<()> {
    let (_server, gateway) = start_http_server(lab)?;
    let workload = Workload::start(lab, AgentOptions::at(gateway.address()))?;
    let fault = lab.begin_fault("writes whose condition failed are reported as successful");
    gateway.enable(1.0, &[RequestFault::HideConflict]);
    fault.fired(workload.wait_for_overlap()?);
    fault.end();
    Ok(())
}

fn start_http_server(lab: &Lab<'_>) -> Result<(Box<dyn Server>, Gateway)> {
    let (address, server): (SocketAddr, Box<dyn Server>) = if lab.backend == Kube {
        let kube = test_cluster::Kube::start()?;
        (kube.proxy_address(), Box::new(kube))
    } else {
        let minio = Minio::start()?;
        (minio.address(), Box::new(minio))
    };
    Ok((server, Gateway::start(address, lab.ttl * 2, lab.rng.lock().random())?))
}
